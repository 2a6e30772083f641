"""Read-only views of all shards at one point of the serial order."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from copy import copy
from functools import partial
from itertools import pairwise
from operator import itemgetter
from typing import Any, Final, Self, TypeAlias

import msgspec

from aegis_replication._base.arguments import several
from aegis_replication._base.ids import GroupId
from aegis_replication._client.arguments import Text, deadline_in, key_range, seconds_until
from aegis_replication._client.rpc.groups import Group, Write
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS, ReadOptions
from aegis_replication._client.rpc.shedding import Withdrawn
from aegis_replication._client.sharding.keyspace import OnLayout, count_keys, read_page
from aegis_replication._client.sharding.layouts import Layout, gather_by_shard
from aegis_replication._client.sharding.shards import read_keys
from aegis_replication._client.spans import at_most, range_query, scan_pages, scan_query
from aegis_replication._client.transactions.attempt import Found
from aegis_replication._core.coordination.cursors import Position, combined, translated
from aegis_replication.errors import (
    Compacted,
    Conflict,
    DeadlineExceeded,
    InvalidArgument,
    OutcomeUnknown,
    PermissionDenied,
)
from aegis_replication.shard.map import Shard, ShardMap
from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    Batch,
    GetMany,
    KeyValue,
    MarkRevision,
    Page,
    Range,
    Summary,
    text_key,
)
from aegis_replication.state_machine.coordination import AsOf, Select
from aegis_replication.state_machine.message import Span, contains, intersection

_OPEN: Final = "snapshot"
_READ: Final = "a read of the snapshot"

_Marks: TypeAlias = dict[Shard, Position]
"""The position after the snapshot in each shard."""


class Snapshot:
    """A consistent, read-only view of the keys. Create one with `db.snapshot()`.

        async with db.snapshot(prefix="account/") as view:
            total = sum([int(item.value) async for item in view.scan()])

    All reads show the moment at which the block was entered, in all shards, while writers continue. Once the change
    history no longer reaches back to that moment, reads of keys that have changed since raise Compacted. Reads outside
    the snapshot's range raise InvalidArgument, and omitted bounds default to those of that range.
    """

    def __init__(
        self,
        on_layout: OnLayout,
        write: Write,
        span: Span,
        timeout: float,
        *,
        parts: Sequence[Span] = (),
        indexes: Sequence[Span] = (),
        deadline: float | None = None,
    ) -> None:
        self._on_layout, self._write, self._span, self._timeout = on_layout, write, span, timeout
        self._own_parts = parts or [span]
        self._indexes = indexes  # further ranges, which are included if the user may read them
        self._denial: PermissionDenied | None = None  # why they aren't included
        self._deadline = deadline  # if set, all reads share it
        self._marks: _Marks = {}  # empty outside the block
        self._pasts: dict[Layout, Layout] = {}  # the last layout that was read, as of the marks

    async def get(self, key: Text) -> KeyValue | None:
        """Return the value of `key` with its version, or None if the key was absent."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Text]) -> Found:
        """Return a list with the value and version of each of `keys`, in their order; None for absent ones."""
        names = [text_key(key) for key in several("keys", keys)]
        for name in names:
            if not contains(self._span, name):
                self._require_index((name, name + b"\0"), f"key {name[:60]!r}")
        return await self._read(
            partial(read_keys, names, READ_OPTIONS[QUORUM], _READ), [(name, name + b"\0") for name in names]
        )

    async def list(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        limit: int = 1_000,
        cursor: bytes | None = None,
        reverse: bool = False,
    ) -> Page:
        """Return one page of a range. The arguments are those of `Client.list`."""
        return await self._page(range_query(self._range(prefix, start, end), limit, reverse, cursor))

    async def scan(
        self,
        *,
        prefix: Text | None = None,
        start: Text | None = None,
        end: Text | None = None,
        page_size: int | None = None,
        max_items: int | None = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over a range. The arguments are those of `Client.scan`."""
        query = scan_query(self._range(prefix, start, end), reverse, page_size, max_items, limit)
        async for item in at_most(max_items, scan_pages(query, self._page)):
            yield item

    async def count(self, *, prefix: Text | None = None, start: Text | None = None, end: Text | None = None) -> int:
        """Return the number of keys in a range."""
        span = self._range(prefix, start, end)
        if not self._has_keys(span):
            return 0
        return sum(part.count for part in await self._read(partial(count_keys, span, _READ), [span]))

    async def __aenter__(self) -> Self:
        if self._marks:
            raise InvalidArgument("this snapshot is already open: call db.snapshot() for another one")
        deadline = deadline_in(self._timeout)
        self._denial = None
        while not self._marks:
            try:
                with suppress(Conflict):  # a shard has split or merged, and the client has learned the new layout
                    self._marks = await self._on_layout(self._mark, seconds_until(deadline), _OPEN)
            except PermissionDenied as error:
                if self._denial is not None or not self._indexes:
                    raise
                self._denial = error  # the user may still be allowed to read the records
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._marks, self._pasts = {}, {}

    def _revisions(self) -> dict[tuple[GroupId, int], int]:
        """Return the snapshot's revision in each shard, by its id and generation."""
        return {(shard.id, shard.generation): after.revision - 1 for shard, after in self._marks.items()}

    @property
    def _parts(self) -> Sequence[Span]:
        """The ranges that are going to be read."""
        return [*self._own_parts, *self._indexes] if self._denial is None else self._own_parts

    async def _mark(self, layout: Layout, seconds: float) -> _Marks:
        """Read the revisions of all shards concerned in one transaction, which locks the range until it commits."""
        parts = [(layout.map[shard], span) for span in self._parts for shard in layout.ids_of_range(*span)]
        batch = Batch(tuple(MarkRevision(shard.id, shard.generation, *span) for shard, span in parts))
        try:
            done = await self._write(batch, QUORUM, seconds, name=_OPEN)
        except OutcomeUnknown as error:  # the batch writes nothing
            raise DeadlineExceeded(f"{_OPEN}: {error.why}") from None
        except Withdrawn as error:  # to the caller, this is a read that has run out of time
            raise DeadlineExceeded(str(error)) from None
        marks = zip(parts, done.results, strict=True)
        return {shard: Position(*shard.tokens, id, revision + 1) for (shard, _), (id, revision) in marks}

    def _range(self, prefix: Text | None, start: Text | None, end: Text | None) -> Span:
        """Return the range that the arguments of a read name."""
        first, after = key_range(prefix, start, end)
        if prefix is not None:
            return first, after
        return self._span[0] if start is None else first, self._span[1] if end is None else after

    def _has_keys(self, span: Span) -> bool:
        """Return whether `span` can hold any key. Raises InvalidArgument if it exceeds the snapshot's range."""
        if not contains(span, span[0]):
            return False
        if intersection(span, self._span) != span:
            self._require_index(span, f"a part of the range from {span[0][:60]!r}")
        return True

    def _require_index(self, span: Span, what: str) -> None:
        """Raise an error unless `span`, which exceeds the snapshot's range, is part of an included index."""
        if not any(intersection(span, each) == span for each in self._indexes):
            raise InvalidArgument(
                f"{what} is outside this snapshot: give db.snapshot() a wider range, or none. For lookups, the range "
                "must include the whole collection, and db.collection() must be called before db.snapshot()"
            )
        if self._denial is not None:
            raise copy(self._denial)  # a lookup adds its advice to the message

    async def _page(self, query: Range) -> Page:
        """Return the first page of `query`."""
        if not self._has_keys((query.start, query.end)):
            return Page((), None)
        page, _ = await self._read(partial(read_page, query, _READ), [(query.start, query.end)])
        return page

    async def _read[Result](self, read: Callable[[Layout, float], Awaitable[Result]], spans: Sequence[Span]) -> Result:
        """Run `read`, which reads only `spans`, on a layout whose shards answer as of the snapshot."""
        if not (marks := self._marks):
            raise InvalidArgument("this snapshot is not open: read it inside its `with` block")
        seconds = self._timeout if self._deadline is None else seconds_until(self._deadline)

        async def attempt(layout: Layout, left: float) -> Result:
            """Read on the past of `layout`."""
            deadline = deadline_in(left)
            try:
                if (past := self._pasts.get(layout)) is None:
                    past = await _past(layout, marks, self._parts, deadline)
                    self._pasts = {layout: past} if marks is self._marks else {}
                return await read(past, seconds_until(deadline))
            except Compacted:  # after a merge, the lost changes may be those of the snapshot's other keys
                if all(map(layout.has, marks)):
                    raise
                return await read(await _past(layout, marks, spans, deadline), seconds_until(deadline))

        try:
            return await self._on_layout(attempt, seconds, _READ)
        except Compacted as error:
            error.args = (
                "the snapshot is older than the change history: take a new one, or keep a longer history, which needs "
                "room on disk and in memory",
            )
            raise


class _PastReply(msgspec.Struct, array_like=True):
    """A PastResult whose fields are still encoded."""

    header: msgspec.Raw
    result: msgspec.Raw


class _PastGroup(Group):
    """A group that answers queries as of one revision. It supports only `read`, `send_query` and `get_many`."""

    def __init__(self, group: Group, after: Position) -> None:
        self._group, self._as_of = group, partial(AsOf, after.history_id, after.revision - 1)

    async def read(
        self, query: Any, options: ReadOptions | None, seconds: float, name: str = "", *, is_raw: bool = False
    ) -> Any:
        """Return the result that `query` had at the revision."""
        reply = await self._group.read(self._as_of(query), options, seconds, name, is_raw=True)
        body = bytes(msgspec.msgpack.decode(reply, type=_PastReply).result)
        return body if is_raw else query.decode_result(body)

    def send_query(self, query: Any, seconds: float, name: str = "") -> asyncio.Future[bytes]:
        """Return the future of the reply body that `query` had at the revision."""
        return asyncio.ensure_future(self.read(query, READ_OPTIONS[QUORUM], seconds, name, is_raw=True))


class _PastPart(_PastGroup):
    """A _PastGroup for the tokens of `after`, in a merged shard whose other keys are read at another revision."""

    def __init__(self, group: Group, after: Position, shards: ShardMap) -> None:
        super().__init__(group, after)
        self._tokens, self._shards = (after.start, after.end), shards

    async def read(
        self, query: Any, options: ReadOptions | None, seconds: float, name: str = "", *, is_raw: bool = False
    ) -> Any:
        """Return the result that `query` had at the revision, without the keys of other tokens."""
        if isinstance(query, GetMany):
            return await super().read(query, options, seconds, name, is_raw=is_raw)
        asked = query if isinstance(query, Range) else Range(query.start, query.end, KEYS_PER_REPLY_MAX)
        if self._shards.strategy == "range":
            asked = type(asked)(*intersection((asked.start, asked.end), self._tokens) or (b"", b""), asked.limit)
        page = await super().read(asked, options, seconds, name)
        items = tuple(item for item in page.items if contains(self._tokens, self._shards.token(item.key)))
        result = Page(items, page.cursor) if isinstance(query, Range) else Summary(len(items), 0, page.cursor)
        return msgspec.msgpack.encode(result) if is_raw else result


async def _past(layout: Layout, marks: _Marks, spans: Sequence[Span], deadline: float) -> Layout:
    """Return `layout` as of `marks`, for the keys of `spans`. Each part of a merged shard appears as a shard."""
    groups = [(mark.start, _PastGroup(layout.groups[old.id], mark)) for old, mark in marks.items() if layout.has(old)]
    new = {shard.id for old in marks if not layout.has(old) for shard in layout.map.shards_within(old)}
    spans_by_shard = defaultdict[GroupId, list[Span]](list)
    for span in spans:
        for shard in new.intersection(layout.ids_of_range(*span)):
            spans_by_shard[shard].append(span)

    async def positions_in(shard: GroupId) -> list[Position]:
        """Return the marks as positions in a new shard. Raises Compacted if one of its spans has lost a change."""
        group, tokens, own = layout.groups[shard], layout.map[shard].tokens, spans_by_shard[shard]
        ask = partial(group.read, options=READ_OPTIONS[QUORUM], seconds=seconds_until(deadline), name=_READ)
        found = await asyncio.gather(*[ask(Select(*span, limit=0)) for span in own])
        wanted = tokens if own[1:] else intersection(tokens, layout.tokens_of(own[0])) or tokens
        return translated(marks.values(), wanted, combined(found))

    for shard, parts in (await gather_by_shard({shard: positions_in(shard) for shard in spans_by_shard})).items():
        group = layout.groups[shard]
        groups += [(at.start, _PastPart(group, at, layout.map) if parts[1:] else _PastGroup(group, at)) for at in parts]
    groups.sort(key=itemgetter(0))
    bounds = pairwise([b"", *[start for start, _ in groups[1:]], None])  # nothing reads the gaps between the marks
    shards = ShardMap(layout.map.strategy, [Shard(id, start or b"", end) for id, (start, end) in enumerate(bounds)])
    return Layout(shards, dict(enumerate(group for _, group in groups)))
