"""Immutable snapshots of a client's shard map, and their refresh after a split or merge."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final

from msgspec.structs import astuple

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._base.ids import GroupId
from aegis_replication._client.arguments import seconds_until
from aegis_replication._client.rpc.calls import describe
from aegis_replication._client.rpc.groups import Group
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS, UNCONFIRMED, ReadOptions
from aegis_replication._client.rpc.locators import UNSHARDED
from aegis_replication._client.rpc.routes import RouteTable
from aegis_replication._client.sharding.merging import Merge
from aegis_replication.errors import AegisError, Conflict, InvalidCommand, NotEverywhere, Unavailable
from aegis_replication.partition.slots import hash_tag
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine.commands import (
    OPERATIONS_PER_BATCH_MAX,
    Batch,
    Condition,
    Delete,
    DeleteRange,
    Get,
    Guard,
    Increment,
    Operation,
    Priority,
    Put,
    Range,
    ReverseRange,
    Store,
    prefix_end,
)
from aegis_replication.state_machine.message import Footprint, Message, Span

_PAUSE_SECONDS: Final = 0.01  # between two requests for the routes after a split; it grows up to the next bound
_PAUSE_SECONDS_MAX: Final = 0.2
_PAUSE_GROWTH: Final = 1.25
_BATCH_ITEMS: Final = Condition | Operation
_ON_ONE_KEY: Final = frozenset([Condition, Delete, Increment, Put, Store])
_UNSHARDED_MAP: Final = ShardMap("range", [UNSHARDED])


class Layout:
    """An immutable shard map, with a Group for the current generation of each shard."""

    def __init__(self, shards: ShardMap, groups: Mapping[GroupId, Group]) -> None:
        self.map, self.groups = shards, groups

    def has(self, shard: Shard) -> bool:
        """Return whether `shard` has neither split nor merged in this layout."""
        return (known := self.map.get(shard.id)) is not None and known.generation <= shard.generation

    def tokens_of(self, span: Span) -> Span:
        """Return the tokens that decide which shards hold the keys of `span`."""
        if self.map.strategy == "range":
            return span
        token = self.map.token(span[0])
        return (token, token + b"\0") if _has_one_tag(*span) or _is_one_key(*span) else (b"", None)

    def id_of(self, key: bytes) -> GroupId:
        """Return the id of the shard that holds `key`."""
        return self.map.shard_for_key(key).id

    def group_of(self, key: bytes) -> Group:
        """Return the Group of the shard that holds `key`."""
        shards = self.map.shards
        return self.groups[(self.map.shard_for_key(key) if shards[-1].start else shards[0]).id]

    def group_of_batch(self, batch: Batch) -> Group | None:
        """Return the Group of a batch whose items each name one key, all in the same shard, or else None."""
        items: tuple[Any, ...] = (*batch.conditions, *batch.operations)
        if len(items) > OPERATIONS_PER_BATCH_MAX:
            return None
        if not all(type(each) in _ON_ONE_KEY and type(each.key) is bytes for each in items):
            return None
        shards = {self.id_of(key) for key in {each.key for each in items}}
        return self.groups[shards.pop()] if len(shards) == 1 else None

    def owner_of(self, asked: Message | Condition) -> GroupId:
        """Return the shard that holds the whole footprint of `asked`. Raises InvalidCommand if no single shard does."""
        footprint = asked.footprint()
        keys, spans = footprint.written + footprint.read, footprint.cleared + footprint.scanned
        if keys and not keys[1:] and not spans:
            return self.map.shard_for_key(keys[0]).id
        shards = set(map(self.id_of, keys)).union(*[self.ids_of_range(*span) for span in spans])
        if len(shards) != 1:
            raise InvalidCommand(
                f"{describe(asked)}: the keys are in {len(shards)} shards: give keys of one shard, or use a transaction"
            )
        return shards.pop()

    def ids_of_batch_item(self, piece: Condition | Operation) -> list[GroupId]:
        """Return the shards that a condition or operation of a batch accesses. Raises InvalidCommand."""
        if isinstance(piece, Guard) and piece.shard:  # without a shard, a guard is routed by its keys
            return self._ids_of_guard(piece)
        if not isinstance(piece, _BATCH_ITEMS):
            raise InvalidCommand(
                f"batch: {piece!r:.80} is not a condition or an operation: give a command such as Put or Delete"
            )
        if not isinstance(piece, DeleteRange):
            return [self.owner_of(piece)]
        shards = self.ids_of_range(piece.start, piece.end)
        if piece.limit and len(shards) > 1:
            raise InvalidCommand(
                f"batch: the range from {piece.start[:60]!r} spans shards, so it can't have a limit: omit the limit, "
                "or use delete_range()"
            )
        return shards

    def _ids_of_guard(self, guard: Guard) -> list[GroupId]:
        """Return the shard that `guard` names, if any. Raises Conflict if that shard has other keys now."""
        shard = self.map.get(guard.shard)
        if isinstance(guard, Priority):
            return [shard.id] if shard else []
        if shard is None and all(each.generation <= guard.generation for each in self.map):
            raise InvalidCommand(f"batch: there is no shard {guard.shard}: use db.transaction() to read ranges")
        if shard is None or guard.generation != shard.generation:
            why = f"shard {guard.shard} has split or merged since the keys from {guard.start[:60]!r} were read"
            raise Conflict(guard.start, why)
        return [shard.id]

    def divide(self, footprint: Footprint) -> dict[GroupId, Footprint]:
        """Return the part of `footprint` in each shard that it touches."""
        parts: defaultdict[GroupId, list[list[Any]]] = defaultdict(lambda: [[], [], [], []])
        for field, pieces in enumerate(astuple(footprint)):
            for piece in pieces:
                for shard in [self.id_of(piece)] if isinstance(piece, bytes) else self.ids_of_range(*piece):
                    parts[shard][field].append(piece)
        return {shard: Footprint(*map(tuple, fields)) for shard, fields in parts.items()}

    def ids_of_range(self, start: bytes, end: bytes | None) -> list[GroupId]:
        """Return the shards that may hold keys of a range: only one if all its keys have the same hash tag."""
        shards = self.map.shards_for_range(start, end)
        if self.map.strategy == "hash" and (_has_one_tag(start, end) or _is_one_key(start, end)):
            return [self.id_of(start)]
        return [shard.id for shard in shards] or [self.id_of(start)]

    def merge(self, shards: list[GroupId], start: bytes, end: bytes | None) -> Merge:
        """Return a Merge of a range of keys over `shards`, which must be in token order."""
        return Merge(shards, start, end, is_ordered=self.map.strategy == "range")

    def merge_for(self, query: Range) -> Merge:
        """Return a Merge of the range of `query`, in its direction, over the shards that may hold its keys."""
        shards, is_ordered = self.ids_of_range(query.start, query.end), self.map.strategy == "range"
        return Merge(shards, query.start, query.end, is_ordered=is_ordered, reverse=type(query) is ReverseRange)

    def keys_by_shard(self, keys: list[bytes]) -> dict[GroupId, list[bytes]]:
        """Return each shard's part of `keys`, in their order. Shards without a key are left out."""
        parts: dict[GroupId, list[bytes]] = {}
        for key in keys:
            parts.setdefault(self.id_of(key), []).append(key)
        return parts

    async def read_each(
        self, queries: Mapping[GroupId, Message], options: ReadOptions | None, deadline: float, name: str = ""
    ) -> dict[GroupId, Any]:
        """Send each shard its query concurrently, and return the results by shard."""
        groups, seconds = self.groups, seconds_until(deadline)
        if options not in (READ_OPTIONS[QUORUM], UNCONFIRMED):
            reads = {shard: groups[shard].read(query, options, seconds, name) for shard, query in queries.items()}
            return await gather_by_shard(reads)
        replies: dict[GroupId, asyncio.Future[bytes]] = {}  # each read is a single request, which needs no task
        try:
            for shard, query in queries.items():
                send = groups[shard].send_unconfirmed if options is UNCONFIRMED else groups[shard].send_query
                replies[shard] = send(query, seconds, name)
            return {shard: type(queries[shard]).decode_result(await reply) for shard, reply in replies.items()}
        except BaseException:
            for reply in replies.values():
                reply.cancel()
                ignore_error(reply)
            raise


class Layouts:
    """Tracks a client's newest Layout. A call either completes with its initial layout or restarts."""

    def __init__(self, routes: RouteTable, make_group: Callable[[Shard], Group]) -> None:
        self._routes, self._make_group = routes, make_group
        self._layout: Layout | None = None
        self.groups: dict[GroupId, Group] = {}  # of the newest layout; changed in place

    @property
    def layout(self) -> Layout:
        """The layout of the newest routes. A cluster without shards has only the shard UNSHARDED."""
        layout, shards = self._layout, self._routes.map
        if shards is None:
            shards = _UNSHARDED_MAP
        if layout is None or layout.map is not shards:
            for shard in shards:
                known = layout.map.get(shard.id) if layout else None
                if known is None or known.generation != shard.generation:
                    group = self.groups[shard.id] = self._make_group(shard)
                    group.wait_applied_after_split = partial(self._wait_applied_after_split, shard)
            for merged in [each for each in self.groups if not shards.get(each)]:
                del self.groups[merged]
            layout = self._layout = Layout(shards, dict(self.groups))
        return layout

    @property
    def known_layout(self) -> Layout | None:
        """The last layout if it is that of the newest routes, or else None. Any thread may read this."""
        layout, shards = self._layout, self._routes.map
        return layout if layout and layout.map is (_UNSHARDED_MAP if shards is None else shards) else None

    def known_group(self, request: Any) -> Group | None:
        """Return the Group of a request for one key, or of a plain batch within one shard, or else None.

        Any thread may call this.
        """
        layout, key = self._layout, getattr(request, "key", None)
        if layout is None or layout.map is not self._routes.map:
            return None
        if type(key) is not bytes:
            return layout.group_of_batch(request) if type(request) is Batch else None
        return layout.group_of(key) if type(request) in (Get, Put) else layout.groups[layout.owner_of(request)]

    async def after_split(self, shard: Shard, name: str, deadline: float) -> Layout:
        """Return a layout in which `shard` has split or merged. Raises Unavailable, naming `name`, at `deadline`."""
        pause = 0.0
        while (layout := self.layout).has(shard):
            if seconds_until(deadline) <= max(pause, _PAUSE_SECONDS):
                raise Unavailable(
                    f"{name}: timed out; shard {shard.id} has split or merged, and the catalog hasn't recorded that yet"
                )
            await asyncio.sleep(pause)
            await self._routes.fetch(name, seconds_until(deadline))
            pause = min(max(_PAUSE_GROWTH * pause, _PAUSE_SECONDS), _PAUSE_SECONDS_MAX)
        return layout

    async def _wait_applied_after_split(self, shard: Shard, name: str, deadline: float) -> None:
        """Do what `Group.wait_applied` does in each of the shards that have taken the place of `shard`."""
        try:
            layout = await self.after_split(shard, name, deadline)
        except AegisError as error:
            raise NotEverywhere(name, (), str(error)) from None
        for part in layout.map.shards_within(shard):
            await layout.groups[part.id].wait_applied(name, deadline)


async def gather_by_shard[Result](calls: Mapping[GroupId, Coroutine[Any, Any, Result]]) -> dict[GroupId, Result]:
    """Run a call for each shard at once, and return their results. The first error cancels the other calls."""
    tasks = [asyncio.create_task(call) for call in calls.values()]
    try:
        return dict(zip(calls, await asyncio.gather(*tasks), strict=True))
    finally:
        for task in tasks:
            task.cancel()


def _is_one_key(start: object, end: object) -> bool:
    """Whether `start` is the only key from `start` up to `end`."""
    return isinstance(start, bytes) and end == start + b"\0"


def _has_one_tag(start: object, end: object) -> bool:
    """Whether all keys from `start` up to `end` share a prefix that includes a hash tag."""
    if not isinstance(start, bytes) or not isinstance(end, bytes) or hash_tag(start) == start:
        return False
    after = prefix_end(start[: start.index(b"}", start.index(b"{")) + 1])
    return after is not None and end <= after
