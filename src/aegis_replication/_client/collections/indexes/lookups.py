"""The lookups of an indexed collection."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from aegis_replication._client.arguments import page_limit, seconds_until
from aegis_replication._client.collections.indexes.cleanup import STEP_ENTRIES, clean_in_background, confirm_stale
from aegis_replication._client.collections.indexes.layout import Index, IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.values import NONE
from aegis_replication._client.collections.pages import Entry, EntryPage, decode_cursor, encode_cursor
from aegis_replication._client.rpc.levels import QUORUM
from aegis_replication._client.sharding.snapshot import Snapshot
from aegis_replication.errors import IndexNotReady, InvalidArgument
from aegis_replication.state_machine.commands import Page, prefix_end
from aegis_replication.state_machine.message import Span

_AFTER_VALUES: Final = b"\xff"


@dataclass(frozen=True)
class Interval:
    """The values from `start` (inclusive) to `end` (exclusive), for `Collection.find`. Either may be omitted.

    Only `Interval()` includes the objects whose field is None, which come first.
    """

    start: Any = None
    end: Any = None


class _Query(NamedTuple):
    """A range of an index."""

    stored: StoredIndex
    span: Span
    is_point: bool  # the range is one unique entry
    is_fixed: bool  # no record can move to another entry of the range, and no entry to another record


@dataclass
class _Matches:
    """What a pass over a range has found. Without a `limit`, it counts the records and doesn't keep them."""

    limit: int | None
    cursor: bytes | None
    items: list[Entry[Any, Any]] = field(default_factory=list)
    count: int = 0


class Lookups:
    """Finds records through the indexes, in a transaction or snapshot `scope`, or else through the client."""

    def __init__(self, indexes: IndexSet, scope: Any = None) -> None:
        self._indexes, self._client, self._scope = indexes, indexes.client, getattr(scope, "_inner", scope)

    async def find(
        self, where: Any, values: dict[str, Any], limit: int, cursor: str | None, reverse: bool, timeout: Any = None
    ) -> EntryPage[Any, Any]:
        """Return one page of the records that have the field values `where` and `values`."""
        query = self._plan(where, values)
        found = await self._read(query, page_limit(limit), decode_cursor(query.span, reverse, cursor), reverse, timeout)
        return EntryPage(tuple(found.items), encode_cursor(query.span, reverse, found.cursor))

    async def count(self, where: Any, values: dict[str, Any], others: tuple[Any, ...], timeout: Any = None) -> int:
        """Return the number of records that `find` would return. The `others` arguments of the call must be None."""
        if any(each is not None for each in others):
            raise InvalidArgument(
                "count() with field values takes no other argument than timeout=: give a field that is named like an "
                "argument in a mapping, as in count({'start': value})"
            )
        return (await self._read(self._plan(where, values), None, None, False, timeout)).count

    def _plan(self, where: Any, values: dict[str, Any]) -> _Query:
        """Return the range for a query: that of a unique entry, or else of the first index that serves it."""
        if where is not None:
            if not isinstance(where, Mapping) or where.keys() & values.keys():
                raise InvalidArgument(f"{where!r:.60}: give each field once, as a keyword argument or in a mapping")
            values = {**where, **values}
        ranged = [name for name in values if isinstance(values[name], Interval)]
        equal = [name for name in values if name not in ranged]
        if not values or ranged[1:]:
            raise InvalidArgument("give the values of one or more fields, of which at most one is an Interval")
        served = [
            index
            for index in self._indexes.declared
            if {*index.declared.fields[: len(equal)]} == {*equal}
            and [*index.declared.fields[len(equal) : len(values)]] == ranged
        ]
        if not served:
            declared = [index.declared for index in self._indexes.declared]
            raise InvalidArgument(
                f"no index of {self._indexes.schema!r} serves this query: declare and build "
                f"{Index(*equal, *ranged)!r}. The collection has indexes={declared}"
            )
        index = next((each for each in served if each.declared.unique and len(each.fields) == len(equal)), served[0])
        parts = [each.encode_query(values[each.path]) for each in index.fields[: len(equal)]]
        prefix, is_complete = index.entries + b"".join(parts), len(equal) == len(index.fields)
        if is_complete and index.declared.unique and NONE not in parts:
            return _Query(index, (prefix, prefix + b"\0"), True, False)
        low, high = _bounds(index, len(equal), values[ranged[0]]) if ranged else (b"", _AFTER_VALUES)
        return _Query(index, (prefix + low, prefix + max(low, high)), False, is_complete)

    async def _read(self, query: _Query, limit: int | None, cursor: Any, reverse: bool, timeout: Any) -> _Matches:
        """Return the matches of `query`. Raises IndexNotReady unless the index was complete during all reads."""
        index, scope = query.stored, self._scope
        ready_key = self._client._random.choice(index.ready_keys)
        with self._indexes:
            if scope is not None:
                _require_ready(index, await scope.get(ready_key))
                return await self._collect(query, _Matches(limit, cursor), reverse, scope, scope) or _Matches(0, None)
            live = _Live(self._client, self._client._deadline(timeout), ready_key)
            while True:
                if (token := index.ready_token) is None:
                    await live.get_many([])
                    token = index.ready_token = _require_ready(index, live.ready)
                found = await self._collect_live(query, partial(_Matches, limit, cursor), reverse, live)
                if live.ready is not None and live.ready.value == token:
                    return found
                index.ready_token = None  # the index was dropped, and perhaps built again

    async def _collect_live(self, query: _Query, new: "partial[_Matches]", reverse: bool, live: "_Live") -> _Matches:
        """Return the matches without a scope. A snapshot is taken only if plain reads could miss a moving record."""
        if query.is_fixed or query.is_point or len(self._client._key_router.layout.ids_of_range(*query.span)) == 1:
            layout = self._client._key_router.layout
            found = await self._collect(query, new(), reverse, live, live, is_tentative=not query.is_fixed)
            if not (query.is_fixed or query.is_point) and layout is not self._client._key_router.layout:
                found = None  # a split may have divided the read
        else:
            async with live.snapshot(query.span) as view:
                found = await self._collect(query, new(), reverse, view, live, is_tentative=True)
        if found is None:
            prefix = self._indexes.schema.prefix
            async with live.snapshot(query.span, (prefix, prefix_end(prefix))) as view:
                found = await self._collect(query, new(), reverse, view, view)
            await live.get_many([])
        assert found is not None, "a pass over a snapshot is never tentative"
        return found

    async def _collect(
        self, query: _Query, found: _Matches, reverse: bool, entries: Any, records: Any, *, is_tentative: bool = False
    ) -> _Matches | None:
        """Fill `found` from two sources. A tentative pass returns None if it needs a second read of the entries."""
        index, (start, end), schema, stale = query.stored, query.span, self._indexes.schema, list[bytes]()
        size = found.limit or STEP_ENTRIES
        while True:
            if query.is_point and found.cursor is None:
                page = Page((entry,) if (entry := await entries.get(start)) else (), None)
            else:
                page = await entries.list(start=start, end=end, limit=size, cursor=found.cursor, reverse=reverse)
            owners = await records.get_many([index.owner_of(entry) for entry in page.items])
            for entry, owner in zip(page.items, owners, strict=True):
                if found.count == found.limit:
                    found.cursor = entry.key + b"\0" if reverse else entry.key
                    break
                record = schema.value(owner)
                if owner is None or index.entry_of(owner.key, record)[0] != entry.key:
                    stale.append(entry.key)
                    continue
                found.count += 1
                if found.limit:
                    found.items.append(Entry(schema.short_key(owner.key), record, owner.version))
            else:
                found.cursor = page.cursor
            is_done = found.cursor is None or found.count == found.limit
            if is_tentative and (stale or not is_done):
                return None
            if stale and self._scope is None:
                clean_in_background(
                    self._indexes, partial(confirm_stale, self._client, index, stale[:STEP_ENTRIES], remove=True)
                )
            if is_done:
                return found
            size, stale = max(size, min(2 * size, STEP_ENTRIES)), []


class _Live:
    """Linearizable reads through the client, which share a deadline. Each `get_many` also updates `ready`."""

    def __init__(self, client: Any, deadline: float, ready_key: bytes) -> None:
        self._client, self._deadline, self._ready_key = client, deadline, ready_key
        self.ready: Any = None

    def get(self, key: bytes) -> Any:
        """Read one key."""
        return self._client.get(key, consistency=QUORUM, timeout=seconds_until(self._deadline))

    def list(self, **arguments: Any) -> Any:
        """Read one page."""
        return self._client.list(**arguments, consistency=QUORUM, timeout=seconds_until(self._deadline))

    async def get_many(self, keys: Any) -> Any:
        """Read `keys` and the ready key."""
        seconds = seconds_until(self._deadline)
        *found, self.ready = await self._client.get_many([*keys, self._ready_key], consistency=QUORUM, timeout=seconds)
        return found

    def snapshot(self, *spans: Span) -> Snapshot:
        """Return a snapshot of `spans`, whose reads end at the deadline."""
        client, seconds = self._client, seconds_until(self._deadline)
        return Snapshot(client._on_layout, client._write, (b"", None), seconds, parts=spans, deadline=self._deadline)


def _require_ready(index: StoredIndex, ready: Any) -> bytes:
    """Return the value of a ready key. Raises IndexNotReady if it is absent."""
    if ready is None:
        raise IndexNotReady(f"{index} isn't built, or was dropped: call build_indexes() once all writers declare it")
    return bytes(ready.value)


def _bounds(index: StoredIndex, position: int, interval: Interval) -> tuple[bytes, bytes]:
    """Return the encoded bounds of an interval on a field. An open end includes only values that compare with it."""
    encode = index.fields[position].encode_query
    low, high = (b"" if each is None else encode(each) for each in (interval.start, interval.end))
    if low and high and low[0] != high[0]:
        raise InvalidArgument(f"{interval!r:.200}: its bounds can't be compared: give two values of one kind")
    return low or high[:1], high or (bytes([low[0] + 1]) if low else _AFTER_VALUES)
