"""ObjectHandle, the client's proxy for a replicated CRDT object."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from copy import copy
from functools import partial
from typing import Any, Literal, Protocol, TypeVar, cast, overload

from aegis_replication._base.options import ObjectLevel
from aegis_replication._client.arguments import seconds_of
from aegis_replication._client.objects.calls import ObjectCalls
from aegis_replication._client.objects.signatures import K_co, Kind, ObjectMethods
from aegis_replication._core.objects import methods
from aegis_replication._core.objects.requests import (
    ROWS_PER_PAGE,
    WAIT_MS_MAX,
    Answer,
    Level,
    Listing,
    Query,
    Update,
    Wait,
    check_name,
)
from aegis_replication._core.objects.values import unpack
from aegis_replication._core.objects.version_vectors import Versions
from aegis_replication.crdt import ORMap
from aegis_replication.errors import InvalidArgument, InvalidCommand, LevelNotSupported

V_co = TypeVar("V_co", covariant=True)


class HasValue(Protocol[V_co]):
    """A CRDT whose value has the type `V_co`."""

    def value(self) -> V_co: ...


class ObjectHandle(ObjectMethods[K_co]):
    """A handle to a CRDT object, with the methods of its type. Create one with `Client.crdt`.

        cart = db.crdt("cart", ORSet)
        await cart.add("tea", consistency="quorum")
        assert await cart.contains("tea")

    All methods take `consistency=` and `timeout=`. Updates return None. Use `contains` and `length` instead of `in` and
    `len`.
    """

    def __init__(
        self, calls: ObjectCalls, name: str, kind: type | str, *, node: str | None, consistency: str, timeout: float
    ) -> None:
        check_name(name)
        self.name = name
        self._calls, self._node, self._level, self._timeout = calls, node_of(node), level_of(consistency), timeout
        self._root = self._kind = methods.type_of(kind).NAME  # they differ for an object inside of a map
        self._path: methods.Path = ()

    @overload
    def at(self, key: Any, kind: type[Kind]) -> ObjectHandle[Kind]: ...
    @overload
    def at(self, key: Any, kind: str) -> ObjectHandle[Any]: ...
    def at(self, key: Any, kind: type | str) -> ObjectHandle[Any]:
        """Return the handle of the object of type `kind` under `key` of this ORMap."""
        if self._kind != ORMap.NAME:
            raise InvalidCommand(f"{self._kind} can't contain other objects: only ORMap has at()")
        inner = copy(self)
        inner._kind = ORMap().at(key, methods.type_of(kind)).NAME
        inner._path = (*self._path, (key, inner._kind))
        return inner

    async def value[V](
        self: ObjectHandle[HasValue[V]], *, consistency: ObjectLevel | None = None, timeout: float | None = None
    ) -> V:
        """Return the object's value, or its type's empty value if it was never updated.

        The value includes every update that this client has read or made. Raises NodeBehind if no node catches up in
        time.
        """
        return cast(V, await self._query("value", consistency=consistency, timeout=timeout))

    async def change(
        self,
        method: str,
        /,
        *args: Any,
        consistency: ObjectLevel | None = None,
        timeout: float | None = None,
        **kwargs: Any,
    ) -> None:
        """Call the mutating method named `method`, and return when the update is durable on the node.

        Raises OutcomeUnknown if the node fails before it replies, and NotEnoughNodes if the update was applied but
        didn't reach the nodes that `consistency` requires in time.
        """
        methods.check_change(self._kind, method)
        first = args[0] if args else None
        if method == "update" and isinstance(first, Iterable) and not isinstance(first, Mapping | str | bytes):
            args = ([*first], *args[1:])
        await self._update(method, args, kwargs, consistency, timeout)

    async def delete_object(self, *, consistency: ObjectLevel | None = None, timeout: float | None = None) -> None:
        """Delete the object, if it exists. It then reads as empty, isn't listed, and its name is free for any type.

        The delete removes the updates that the node has, after fetching those of as many members as `consistency` asks
        for. A concurrent update survives, and the object then holds only that update. Raises the errors of `change`.
        """
        if self._path:
            raise InvalidCommand(f"{self!r} is nested in a map: call remove(key) on the map")
        await self._update(methods.DELETE, (), {}, consistency, timeout)

    async def _update(
        self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any], consistency: str | None, timeout: float | None
    ) -> None:
        """Send an update, and wait for its consistency level."""
        level, deadline, what = self._begin(method, consistency, timeout)
        if method == methods.DELETE and level != "one":
            await self._reach(what, "gathered", level, {}, deadline)
        call = methods.encode_call(methods.Call(self._path, method, args, kwargs))
        needs = {} if method in methods.COUNTER_METHODS else self._calls.known(self.name, self._root)
        answer = await self._calls.update(
            what, partial(Update, self.name, self._root, call, needs), self._node, deadline
        )
        self._calls.note(self.name, self._root, answer)
        if level != "one":
            await self._reach(what, "spread", level, answer.marks, deadline)

    async def changes[V](self: ObjectHandle[HasValue[V]], *, timeout: float | None = None) -> AsyncGenerator[V]:
        """Yield the value now, and again whenever it has changed. A slow reader skips values and gets the latest.

        Raises Unavailable if no node is reachable for `timeout` seconds.
        """
        shown = await self._ask("value", (), {}, None, timeout)
        yield unpack(shown.result)
        while True:
            _, deadline, what = self._begin("changes", None, timeout)
            wait = Wait(self.name, self._root, "changed", "one", shown.marks, WAIT_MS_MAX)
            if (await self._calls.read(what, wait, self._node, deadline + WAIT_MS_MAX / 1000.0)).result is None:
                before, shown = shown, await self._ask("value", (), {}, None, timeout)
                if not _is_same(value := unpack(shown.result), unpack(before.result)):
                    yield value

    def _method(self, method: str) -> Callable[..., Awaitable[Any]]:
        """Return a function that calls `method` on the object. Raises AttributeError if the type has no such method."""
        if methods.is_query(self._kind, method):
            return partial(self._query, method)
        if not hasattr(methods.type_of(self._kind), method):
            raise AttributeError(f"{self._kind} has no method {method!r}: call {', '.join(dir(self))}")
        return partial(self.change, method)

    def __dir__(self) -> list[str]:
        queries = [method for method in methods.QUERY_METHODS if methods.is_query(self._kind, method)]
        return [*methods.MUTATING_METHODS[self._kind], *queries, "changes", methods.DELETE]

    def __repr__(self) -> str:
        return f"<{self._kind} {self.name!r}{''.join(f'[{key!r}]' for key, _ in self._path)}>"

    def _begin(self, method: str, consistency: str | None, timeout: float | None) -> tuple[Level, float, str]:
        """Return a call's consistency level, deadline, and description for errors."""
        level = self._level if consistency is None else level_of(consistency)
        seconds = self._timeout if timeout is None else seconds_of(timeout)
        return level, asyncio.get_running_loop().time() + seconds, f"{method} of object {self.name[:60]!r}"

    async def _query(
        self, method: str, /, *args: Any, consistency: str | None = None, timeout: float | None = None, **kwargs: Any
    ) -> Any:
        """Run a read-only method, and return its result."""
        return unpack((await self._ask(method, args, kwargs, consistency, timeout)).result)

    async def _ask(
        self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any], consistency: str | None, timeout: float | None
    ) -> Answer:
        """Run a read-only method, and return the node's whole Answer."""
        level, deadline, what = self._begin(method, consistency, timeout)
        call = methods.encode_call(methods.Call(self._path, method, args, kwargs))
        if level != "one":
            await self._reach(what, "gathered", level, {}, deadline)
        query = Query(self.name, self._root, call, self._calls.known(self.name, self._root))
        answer = await self._calls.read(what, query, self._node, deadline)
        self._calls.note(self.name, self._root, answer)
        return answer

    async def _reach(
        self, what: str, goal: Literal["spread", "gathered"], level: Level, marks: Versions, deadline: float
    ) -> None:
        """Wait until as many members as `level` requires have reached `goal`. Raises NotEnoughNodes."""
        await self._calls.reach(
            what, Wait(self.name, self._root, goal, level, marks, WAIT_MS_MAX), self._node, deadline
        )


async def list_objects(
    calls: ObjectCalls, prefix: str, limit: int | None, node: str | None, deadline: float
) -> list[tuple[str, str]]:
    """Return the objects of a node whose names begin with `prefix`."""
    if prefix != "":
        check_name(prefix)
    if limit is not None and (type(limit) is not int or limit < 1):
        raise InvalidArgument(f"limit = {limit!r}: give a whole number of at least 1, or None")
    found: list[tuple[str, str]] = []
    while True:
        request = Listing(prefix, found[-1]) if found else Listing(prefix)
        page = await calls.read("list objects", request, node_of(node), deadline)
        found += [(name, kind) for name, kind in page.result]
        if len(page.result) < ROWS_PER_PAGE or (limit is not None and len(found) >= limit):
            return found[:limit]


def node_of(node: object) -> str | None:
    """Return `node`. Raises InvalidArgument unless it is None or may name a node."""
    if node is None or (isinstance(node, str) and node):
        return node
    raise InvalidArgument(f"node = {node!r}: give a node's name, such as 'n1'")


def level_of(consistency: str) -> Level:
    """Return `consistency` as a level. Raises LevelNotSupported if objects don't have it."""
    if consistency not in ("one", "quorum", "all"):
        raise LevelNotSupported(f"consistency = {consistency!r}: objects have the levels 'one', 'quorum' and 'all'")
    return cast(Level, consistency)


def _is_same(one: Any, other: Any) -> bool:
    """Return whether two values are equal. Unlike `==`, this tells 1, 1.0 and True apart."""
    if type(one) is not type(other) or one != other:
        return False
    if type(one) is dict:
        return all(_is_same(each, other[key]) for key, each in one.items())
    return type(one) is not list or all(map(_is_same, one, other))
