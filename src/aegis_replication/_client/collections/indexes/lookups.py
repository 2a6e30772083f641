"""The lookups of an indexed collection. Most take a short path of `joins`; this is the general one."""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from aegis_replication._client.arguments import async_form, page_limit
from aegis_replication._client.collections.indexes.cleanup import STEP_ENTRIES, remove_orphans_later
from aegis_replication._client.collections.indexes.joins import read_joined
from aegis_replication._client.collections.indexes.layout import IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.live import LiveReads
from aegis_replication._client.collections.indexes.lookup_reads import LookupReads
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
from aegis_replication._client.collections.indexes.records import read_first_in
from aegis_replication._client.collections.indexes.statuses import await_registration
from aegis_replication._client.collections.indexes.uses import IndexUse
from aegis_replication._client.collections.pages import Entry, EntryPage, decode_cursor, encode_cursor
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    REPLY_BYTES_MAX,
    KeyValue,
    Page,
    prefix_end,
)
from aegis_replication.state_machine.index_commands import MARKED, SEALED, TOKEN_BYTES, state_of

_FIRST: Final = Paging(1)
_LAST: Final = Paging(1, reverse=True)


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

    async def find_one(self, query: Query, reverse: bool, timeout: float | None) -> Entry[Any, Any] | None:
        """Return the first record that matches `query`, or None."""
        items, _, _ = await self._read(query, _LAST if reverse else _FIRST, timeout)
        return items[0] if items else None

    async def count(self, query: Query, timeout: float | None) -> int:
        """Return the number of records that match `query`."""
        return (await self._read(query, Paging(), timeout))[1]

    async def _read(self, query: Query, paging: Paging, timeout: float | None) -> Matches:
        """Return the matches of `query`. Raises IndexNotReady unless the index was built during all reads."""
        index, known = query.stored, query.stored.known
        with self._indexes:
            if self._scope is not None:
                return await self._read_in_scope(query, paging)
            live = LookupReads(self._indexes, index, timeout)
            has_changed = False
            if known.value is None or known.state == MARKED:
                await live.get_many([])
                live.learn_status()
            if not known.state and known.is_unregistered:
                await await_registration(self._indexes, index, timeout)
            while (status := known.value) is not None:
                # Each seal has its own value. If that is still there after the reads, no write has bypassed the index.
                if known.state == MARKED or (known.state and has_changed):
                    found = await self._read_with_marks(query, paging, live)
                    is_valid = live.status is not None and live.status[:TOKEN_BYTES] == status[:TOKEN_BYTES]
                else:
                    found = await read_joined(query, paging, live) or await self._collect_live(query, paging, live)
                    if live.status == status:
                        return found
                    is_valid, has_changed = False, True
                live.learn_status()
                if is_valid:
                    return found
            raise index.not_built()

    async def _read_with_marks(self, query: Query, paging: Paging, live: LookupReads) -> Matches:
        """Return the matches among the entries and among the marked records."""
        paging = paging._replace(counted=set())
        collect = partial(self._collect_live, query, paging, live)
        found, marked = await marked_meanwhile(query, LiveReads(self._client, live.deadline), collect)
        return overlaid(query, paging, found, marked)

    async def _read_in_scope(self, query: Query, paging: Paging) -> Matches:
        """Return the matches in the transaction or snapshot."""
        indexes, index, scope = self._indexes, query.stored, self._scope
        use = None if isinstance(scope, Snapshot) else IndexUse.of(scope, indexes, index)
        status = await scope.get(use.status_key if use else self._client._random.choice(index.status_keys))
        if status is None:
            raise index.not_built()
        if (state := state_of(status.value)) != SEALED:
            repair_in_background(indexes, index)
        if use is not None:
            if not state:
                await await_registration(indexes, index, scope._time_left())
            marked = await marked_in_transaction(query, use, scope, has_marks=state == MARKED)
        else:
            marked = await marked_in_snapshot(query, LiveReads(self._client), scope) if state == MARKED else []
        if not marked:
            return await self._collect(query, paging, scope, scope)
        paging = paging._replace(counted=set())
        return overlaid(query, paging, await self._collect(query, paging, scope, scope), marked)

    async def _collect_live(self, query: Query, paging: Paging, live: LookupReads) -> Matches:
        """Return the matches without a scope. A snapshot is taken only if plain reads could miss a moving record."""
        try:
            if query.is_point and paging.cursor is None:
                return await self._collect_one(query, paging, live)
            if query.is_fixed:
                # A page from one shard also notices a value that has passed from one record to another.
                is_tentative = bool(paging.limit and not live.spans_shards(query.span))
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

    async def _collect_one(self, query: Query, paging: Paging, live: LookupReads) -> Matches:
        """Return the match of a unique value. This is a short path of `_collect`, for the most common lookup."""
        index, schema = query.stored, query.stored.schema
        entry, has_status = await live.get_entry(query.span[0])
        if entry is None:
            if not has_status:
                await live.get_many([])
            return [], 0, None
        key = index.owner_of(entry)
        owner = await live.get(key) if has_status else (await live.get_many([key]))[0]
        if owner is None or index.entry_of(owner.key, record := schema.decode(owner.key, owner.value))[0] != entry.key:
            await self._skip(index, [entry], live)
            return [], 0, None
        if paging.counted is not None:
            paging.counted.add(owner.key)
        return [Entry(schema.short_key(owner.key), record, owner.version)] if paging.limit else [], 1, None

    async def _collect(
        self, query: Query, paging: Paging, entries: Any, records: Any, *, is_tentative: bool = False
    ) -> Matches:
        """Return the matches in two sources. If `is_tentative`, raise _Unsure if a record may have been missed.

        A record that matches throughout the call has an entry in any one read of the range, and a write that moves the
        record changes that entry. So no record is missed if all entries come from one read, and the stale ones among
        them are unchanged after their records were read.
        """
        index, (start, end), (limit, cursor, reverse, _) = query.stored, query.span, paging
        needs_one_read = is_tentative and not query.is_fixed
        found, size = _Tally(index, paging), limit or KEYS_PER_REPLY_MAX
        while True:
            if query.is_point and cursor is None:
                page = Page((entry,) if (entry := await entries.get(start)) else (), None)
            else:
                page = await entries.list(start=start, end=end, limit=size, cursor=cursor, reverse=reverse)
            if needs_one_read and page.cursor and not limit:
                raise _Unsure
            stale, rest = await found.add(page.items, records)
            if stale:
                await self._skip(index, stale, records if is_tentative else None)
            if rest:
                return found.items, found.count, rest[0].key + b"\0" if reverse else rest[0].key
            if page.cursor is None or found.is_full:
                return found.items, found.count, page.cursor
            if not needs_one_read:
                cursor, size = page.cursor, max(size, min(2 * size, STEP_ENTRIES))
            elif len(page.items) == size < KEYS_PER_REPLY_MAX:  # stale entries have left room: begin again with more
                found, size = _Tally(index, paging), min(8 * size, KEYS_PER_REPLY_MAX)
            else:
                raise _Unsure

    async def _skip(self, index: StoredIndex, entries: list[KeyValue], live: LookupReads | None) -> None:
        """Start the cleanup of stale `entries`. With `live`, first raise _Unsure if any of them has changed."""
        stale = [each.key for each in entries]
        if live is not None and await live.get_many(stale) != entries:
            raise _Unsure
        if self._scope is None:
            remove_orphans_later(self._indexes, index, stale)


class _Tally:
    """The matches of a lookup so far. Without a `limit`, they are only counted."""

    __slots__ = ("_bytes", "_counted", "_index", "_limit", "count", "is_full", "items")

    def __init__(self, index: StoredIndex, paging: Paging) -> None:
        self._index, self._limit, self._counted = index, paging.limit, paging.counted
        if self._counted:
            self._counted.clear()  # of an earlier attempt
        self._bytes = self.count = 0
        self.items: list[Entry[Any, Any]] = []
        self.is_full = False  # whether the page has reached its limit, or the size of a page of `list`

    async def add(self, entries: Sequence[KeyValue], source: Any) -> tuple[list[KeyValue], Sequence[KeyValue]]:
        """Add the records of `entries` until the page is full. Return the stale entries, and the remaining ones."""
        index, schema, limit = self._index, self._index.schema, self._limit
        read = source.get_many if type(source) is LookupReads else partial(read_first_in, source)
        stale: list[KeyValue] = []
        # Between two reads, a record can move to a stale entry of its own.
        seen = set[bytes]() if self._counted is None else self._counted
        while True:
            wanted = limit - self.count + len(stale) if limit else STEP_ENTRIES
            done = 0
            for entry, owner in zip(entries, await read([*map(index.owner_of, entries[:wanted])]), strict=False):
                done += 1
                if owner is None or index.entry_of(owner.key, record := schema.value(owner))[0] != entry.key:
                    stale.append(entry)
                elif owner.key not in seen:
                    seen.add(owner.key)
                    self.count += 1
                    if limit:
                        self.items.append(Entry(schema.short_key(owner.key), record, owner.version))
                        self._bytes += len(owner.value)
                        if self.count == limit:
                            break
            entries = entries[done:]
            self.is_full = self.count == limit or self._bytes >= REPLY_BYTES_MAX
            if self.is_full or not entries:
                return stale, entries
