"""The lookups of an indexed collection."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from aegis_replication._client.arguments import async_form, page_limit, seconds_until
from aegis_replication._client.collections.indexes.cleanup import STEP_ENTRIES, clean_in_background, remove_orphans
from aegis_replication._client.collections.indexes.layout import IndexSet
from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.maintenance import repair_in_background
from aegis_replication._client.collections.indexes.overlay import (
    Matches,
    Paging,
    marked_in_snapshot,
    marked_in_transaction,
    marked_meanwhile,
    overlaid,
)
from aegis_replication._client.collections.indexes.queries import Query
from aegis_replication._client.collections.indexes.statuses import learn_status, status_key_in
from aegis_replication._client.collections.pages import Entry, EntryPage, decode_cursor, encode_cursor
from aegis_replication._client.rpc.levels import QUORUM, READ_OPTIONS
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication.state_machine.commands import Get, KeyValue, Page, prefix_end
from aegis_replication.state_machine.index_commands import MARKED, SEALED, TOKEN_BYTES, state_of
from aegis_replication.state_machine.message import Span

_LINEARIZABLE: Final = READ_OPTIONS[QUORUM]


class _Unsure(Exception):
    """Reads from different moments may have missed a record that has moved."""


class Lookups:
    """Finds records through the indexes, in a transaction or snapshot `scope`, or else through the client."""

    def __init__(self, indexes: IndexSet, scope: Any = None) -> None:
        self._indexes, self._client, self._scope = indexes, indexes.client, async_form(scope)

    async def find(
        self, query: Query, limit: int, cursor: str | None, reverse: bool, timeout: float | None
    ) -> EntryPage[Any, Any]:
        """Return one page of the records that match `query`."""
        paging = Paging(page_limit(limit), decode_cursor(query.span, reverse, cursor), reverse)
        items, _, position = await self._read(query, paging, timeout)
        return EntryPage(tuple(items), encode_cursor(query.span, reverse, position))

    async def count(self, query: Query, timeout: float | None) -> int:
        """Return the number of records that match `query`."""
        return (await self._read(query, Paging(), timeout))[1]

    async def _read(self, query: Query, paging: Paging, timeout: float | None) -> Matches:
        """Return the matches of `query`. Raises IndexNotReady unless the index was built during all reads."""
        index, known = query.stored, query.stored.known
        with self._indexes:
            if self._scope is not None:
                return await self._read_in_scope(query, paging)
            live = _Live(self._client, self._client._deadline(timeout), self._client._random.choice(index.status_keys))
            has_changed = False
            if known.value is None or known.state == MARKED:
                await live.get_many([])
                learn_status(self._indexes, index, live.ready)
            elif not known.state:
                repair_in_background(self._indexes, index)
            while (status := known.value) is not None:
                # Each seal has its own value. If that is still there after the reads, no write has bypassed the index.
                if known.state == MARKED or (known.state and has_changed):
                    found = await self._read_with_marks(query, paging, live)
                    is_valid = live.ready is not None and live.ready.value[:TOKEN_BYTES] == status[:TOKEN_BYTES]
                else:
                    found = await self._collect_live(query, paging, live)
                    if live.ready is not None and live.ready.value == status:
                        return found
                    is_valid, has_changed = False, True
                learn_status(self._indexes, index, live.ready)
                if is_valid:
                    return found
            raise index.not_built()

    async def _read_with_marks(self, query: Query, paging: Paging, live: "_Live") -> Matches:
        """Return the matches among the entries and among the marked records."""
        paging = paging._replace(counted=set())
        collect = partial(self._collect_live, query, paging, live)
        found, marked = await marked_meanwhile(query, LiveReads(self._client, live._deadline), collect)
        return overlaid(query, paging, found, marked)

    async def _read_in_scope(self, query: Query, paging: Paging) -> Matches:
        """Return the matches in the transaction or snapshot."""
        indexes, index, scope = self._indexes, query.stored, self._scope
        is_snapshot = isinstance(scope, Snapshot)
        choose = self._client._random.choice
        key = choose(index.status_keys) if is_snapshot else status_key_in(scope, indexes, index, ())
        if (status := await scope.get(key)) is None:
            raise index.not_built()
        if state_of(status.value) != SEALED:
            repair_in_background(indexes, index)
        has_marks = state_of(status.value) == MARKED
        if not is_snapshot:
            reads = LiveReads(self._client, self._client._deadline(scope._time_left()))
            marked = await marked_in_transaction(query, reads, scope, has_marks=has_marks)
        else:
            marked = await marked_in_snapshot(query, LiveReads(self._client), scope) if has_marks else []
        if not marked:
            return await self._collect(query, paging, scope, scope)
        paging = paging._replace(counted=set())
        return overlaid(query, paging, await self._collect(query, paging, scope, scope), marked)

    async def _collect_live(self, query: Query, paging: Paging, live: "_Live") -> Matches:
        """Return the matches without a scope. A snapshot is taken only if plain reads could miss a moving record."""
        try:
            if query.is_fixed or query.is_point:
                # A page from one shard also notices a value that has passed from one record to another.
                is_tentative = query.is_point or bool(paging.limit and not live.spans_shards(query.span))
                return await self._collect(query, paging, live, live, is_tentative=is_tentative)
            if not live.spans_shards(query.span):
                found = await self._collect(query, paging, live, live, is_tentative=True)
                if not live.spans_shards(query.span):  # a split may have divided the read
                    return found
            async with live.snapshot(query.span) as view:
                return await self._collect(query, paging, view, live, is_tentative=True)
        except _Unsure:
            prefix = self._indexes.schema.prefix
        async with live.snapshot(query.span, (prefix, prefix_end(prefix))) as view:
            await live.get_many([])
            return await self._collect(query, paging, view, view)

    async def _collect(
        self, query: Query, paging: Paging, entries: Any, records: Any, *, is_tentative: bool = False
    ) -> Matches:
        """Return the matches in two sources. If `is_tentative`, raise _Unsure if a record may have been missed."""
        index, (start, end), (limit, cursor, reverse, counted) = query.stored, query.span, paging
        if counted:
            counted.clear()  # of an earlier attempt
        items: list[Entry[Any, Any]] = []
        schema, count, size = index.schema, 0, limit or STEP_ENTRIES
        while True:
            if query.is_point and cursor is None:
                page = Page((entry,) if (entry := await entries.get(start)) else (), None)
            else:
                page = await entries.list(start=start, end=end, limit=size, cursor=cursor, reverse=reverse)
            owners, cursor, stale = await records.get_many([*map(index.owner_of, page.items)]), page.cursor, []
            for entry, owner in zip(page.items, owners, strict=True):
                if count == limit:
                    cursor = entry.key + b"\0" if reverse else entry.key
                    break
                record = schema.value(owner)
                if owner is None or index.entry_of(owner.key, record)[0] != entry.key:
                    stale.append(entry.key)
                else:
                    count += 1
                    if counted is not None:
                        counted.add(owner.key)
                    items += [Entry(schema.short_key(owner.key), record, owner.version)] if limit else ()
            is_done = cursor is None or count == limit
            if is_tentative and (stale or not (is_done or query.is_fixed)):
                raise _Unsure
            if stale and self._scope is None:
                remove = partial(remove_orphans, self._client, index, stale[:STEP_ENTRIES])
                clean_in_background(self._indexes, remove)
            if is_done:
                return items, count, cursor
            size = max(size, min(2 * size, STEP_ENTRIES))


class _Live:
    """Linearizable reads through the client, which share a deadline. Each `get_many` also updates `ready`."""

    def __init__(self, client: Any, deadline: float, ready_key: bytes) -> None:
        self._client, self._deadline, self._ready_key = client, deadline, ready_key
        self.ready: KeyValue | None = None

    async def get(self, key: bytes) -> KeyValue | None:
        """Read one key."""
        item = await self._client._read(Get(key), _LINEARIZABLE, seconds_until(self._deadline))
        return None if item is None else KeyValue(key, item.value, item.version)

    async def list(self, **arguments: Any) -> Any:
        """Read one page."""
        return await self._client.list(**arguments, consistency=QUORUM, timeout=seconds_until(self._deadline))

    async def get_many(self, keys: Sequence[bytes]) -> Any:
        """Read `keys` and the ready key."""
        seconds = seconds_until(self._deadline)
        *found, self.ready = await self._client._get_many([*keys, self._ready_key], _LINEARIZABLE, seconds)
        return found

    def spans_shards(self, span: Span) -> bool:
        """Return whether a read of `span` goes to several shards."""
        return self._client._routes.map is not None and len(self._client._key_router.layout.ids_of_range(*span)) > 1

    def snapshot(self, *spans: Span) -> Snapshot:
        """Return a snapshot of `spans`, whose reads end at the deadline."""
        client, seconds = self._client, seconds_until(self._deadline)
        return Snapshot(client._on_layout, client._write, (b"", None), seconds, parts=spans, deadline=self._deadline)
