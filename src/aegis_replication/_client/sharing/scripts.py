"""The client of a *script*: a process that opens a shared directory without classes, but may call some."""

from collections.abc import AsyncIterator, Awaitable, Iterator
from functools import partial
from itertools import count
from typing import Any, Final, cast

from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._classes.api import StateMachine
from aegis_replication._classes.signatures import AsyncProxy
from aegis_replication._client.arguments import Text
from aegis_replication._client.classes.proxies import Ask, InstanceProxy
from aegis_replication._client.sharing.client import SharedClient
from aegis_replication.errors import ConfigError, InvalidCommand

_RETRIES_MAX: Final = 4  # another process may replace the node again before the call arrives


class ScriptClient(SharedClient):
    """A client that supplies a class when the node refuses one of its calls as invalid, and then repeats the call."""

    def instance[M: StateMachine](self, cls: type[M], key: Text, **options: Any) -> AsyncProxy[M]:
        """Do as `Client.instance`."""
        plain = cast("InstanceProxy[M]", super().instance(cls, key, **options))
        command, query = (partial(self._ask_supplying, cls, ask) for ask in (plain._call, plain._query))
        return cast("AsyncProxy[M]", InstanceProxy(cls, command, query))

    async def instances(self, cls: type[StateMachine], **options: Any) -> AsyncIterator[bytes]:
        """Do as `Client.instances`."""
        last = None  # a shard may refuse after others have answered
        for retries in count():
            try:
                async for key in super().instances(cls, **options):
                    if last is None or key > last:
                        yield (last := key)
                return
            except InvalidCommand as refusal:
                await self._supply(cls, refusal, retries)

    async def delete_instance(self, cls: type[StateMachine], key: Text, **options: Any) -> bool:
        """Do as `Client.delete_instance`."""
        return bool(await self._ask_supplying(cls, super().delete_instance, cls, key, **options))

    def _run(self, cls: type | None, kind: str, method: Any, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        """Run a method for `machine`, `call` or `query`."""
        return self._ask_supplying(cls or method, super()._run, cls, kind, method, *args, **kwargs)

    async def _ask_supplying(self, called: Any, ask: Ask, /, *args: Any, **kwargs: Any) -> Any:
        """Return the result of `ask`, which needs the class or method `called` in the node."""
        retries = count()
        while True:
            try:
                return await ask(*args, **kwargs)
            except InvalidCommand as refusal:
                await self._supply(called, refusal, next(retries))

    async def _supply(self, called: Any, refusal: InvalidCommand, retries: int) -> None:
        """Offer the node the class `called`, or the class of that method. Raises `refusal` after the last retry.

        The cause of the refusal doesn't matter: the call had no effect, and a node that has this code is left alone.
        """
        if retries == _RETRIES_MAX:
            raise refusal
        await move_to_loop()
        try:
            await self._dialer.supply({called} if isinstance(called, type) else {*_classes_with(called, StateMachine)})
        except ConfigError as error:
            raise InvalidCommand(f"{refusal}. This process can't supply the class: {error}") from error


def _classes_with(method: Any, base: type[StateMachine]) -> Iterator[type]:
    """Yield the classes below `base` that define or inherit `method`."""
    for cls in base.__subclasses__():
        if getattr(cls, method.__name__, None) is getattr(method, "__func__", method):
            yield cls
        yield from _classes_with(method, cls)
