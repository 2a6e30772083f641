"""The objects of a cluster for blocking programs."""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Self  # noqa: TID251  # objects are imported at first use

from aegis_replication._base.loop_thread import LoopThread

if TYPE_CHECKING:
    from aegis_replication._client.objects import handle


class ObjectHandle:
    """One object of a cluster. `Client.crdt` makes the handle, which has the methods of the object's type.

    All methods take `consistency=` and `timeout=`. Changes return None. `in` and `len` are `contains` and `length`.
    """

    def __init__(self, inner: "handle.ObjectHandle", thread: LoopThread) -> None:
        self._inner, self._thread = inner, thread
        self.name = inner.name

    @classmethod
    def around(cls, inner: "handle.ObjectHandle", thread: LoopThread) -> Self:
        """Return the blocking form of `inner`, which lives on the event loop of `thread`."""
        return cls(inner, thread)

    def at(self, key: Any, kind: type | str) -> Self:
        """Return the handle of the object of type `kind` under `key` of this ORMap."""
        return self.around(self._inner.at(key, kind), self._thread)

    def changes(self, *, timeout: float | None = None) -> Iterator[Any]:
        """Yield the value now, and again whenever it has changed. A slow reader skips values and gets the latest."""
        values = self._inner.changes(timeout=timeout)

        async def take() -> Any:
            return await anext(values)

        while True:
            yield self._thread.call(take())

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("_"):
            raise AttributeError(name)
        method = getattr(self._inner, name)
        return lambda *args, **kwargs: self._thread.call(method(*args, **kwargs))

    def __dir__(self) -> list[str]:
        return dir(self._inner)

    def __repr__(self) -> str:
        return repr(self._inner)
