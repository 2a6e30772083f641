"""The handlers of the queries that read whole items, past revisions, changes and leases.

Results hold items and rows as stored tuples, which clients decode as WholeItem and KeyChange.
"""

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import chain, islice, takewhile
from typing import Any, Final

from aegis_replication._keys.coordination.history import History
from aegis_replication._keys.coordination.live_keys import LiveKeys
from aegis_replication._keys.coordination.state import (
    NOT_TRACKED,
    HistoricalStoreView,
    TrackedState,
    TrackingMachine,
)
from aegis_replication._keys.coordination.tables import HistoryRow, row_bytes
from aegis_replication._keys.coordination.trimmed import Trimmed, has_key_in
from aegis_replication._keys.reading import READ_HANDLERS
from aegis_replication.state_machine.base import BEHIND, COMPACTED, Failure
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, REPLY_BYTES_MAX, KeyPage, prefix_end
from aegis_replication.state_machine.coordination import (
    LOCK_HOLDERS,
    LOCK_SLOTS,
    LOCK_WAITERS,
    AsOf,
    ChangePage,
    Changes,
    Header,
    LeaseKeys,
    LeasePage,
    Leases,
    PastResult,
    Select,
    Selection,
    SelectLock,
    TrackingReport,
    TrackingStats,
)
from aegis_replication.state_machine.store import Stored

SCANNED_ROWS_MAX: Final = 20_000
"""How many rows one Changes query examines, whether they match or not."""


class TrackingQueries:
    """Answers queries from the tracked state of `machine`."""

    def __init__(self, machine: TrackingMachine) -> None:
        self._machine = machine

    def handlers(self) -> dict[type, Callable[[Any], Any]]:
        """Return the handler of each query."""
        return {
            Select: self._select,
            SelectLock: self._select_lock,
            AsOf: self._as_of,
            Changes: self._changes,
            Leases: self._leases,
            LeaseKeys: self._lease_keys,
            TrackingStats: self._stats,
        }

    def _header(self) -> Header:
        """Return the header as of the last entry. The replica brings the term and the clocks up to date."""
        machine, state = self._machine, self._machine.tracked
        if state is None:
            return Header(0, machine.revision, machine.revision, 0, machine.now_ms, 0)
        return Header(state.history.id, machine.revision, state.history.floor, 0, machine.now_ms, state.leases.clock_ms)

    def _select(self, query: Select) -> Selection | Failure:
        """Return a page of whole items as of a revision."""
        state, current = self._machine.tracked, self._machine.revision
        if state is None:
            return NOT_TRACKED
        at = query.at or current
        if not query.limit:  # a watch starts
            state.history.trimmed.watch(query.start, query.end)
        if failure := _check_retained(state, query.history_id, at, query):
            return failure
        if at > current:
            return Failure(BEHIND, f"revision {at} is ahead of this replica, which is at {current}")
        items: list[Any] = []
        size, cursor = 0, None
        for key, item in self._items_at(state, query.start, query.end, at):
            if len(items) >= query.limit or size >= REPLY_BYTES_MAX:
                cursor = items[-1][0] + b"\0" if items else query.start
                break
            items.append((key, item))
            size += len(key) + len(item[0])
        if not query.at and state.has_due_keys(self._machine.now_ms):  # a past revision keeps its keys
            has_ended = LiveKeys(self._machine).has_ended
            items = [each for each in items if not has_ended(*each)]
        ancestry, span = state.history.ancestry, (query.start, query.end)
        if query.limit or not ancestry.origins:
            return Selection(self._header(), items, cursor)
        unchanged, quiet = ancestry.last_changes(*span)
        return Selection(self._header(), items, cursor, ancestry.origins, unchanged, ancestry.parts_for(*span), quiet)

    def _items_at(
        self, state: TrackedState, start: bytes, end: bytes | None, revision: int
    ) -> Iterator[tuple[bytes, Stored]]:
        """Iterate over a range as of `revision`."""
        items = HistoricalStoreView(self._machine.store, state, revision).items(start, end)
        if not (rows := state.history.trimmed.since(revision + 1)):
            return items
        state.scanned_rows += len(rows)
        earlier = {row[2]: row[3] for row in reversed(rows) if start <= row[2] and (end is None or row[2] < end)}
        restored = sorted((key, item) for key, item in earlier.items() if item)
        return merge(restored, (each for each in items if each[0] not in earlier))

    def _select_lock(self, query: SelectLock) -> Selection | Failure:
        """Return the keys of a lock that concern one contender, at a cost that doesn't grow with the queue."""
        state, store = self._machine.tracked, self._machine.store
        if state is None:
            return NOT_TRACKED
        holders, waiters = query.prefix + LOCK_HOLDERS, query.prefix + LOCK_WAITERS
        order, scanned = state.arrivals.order(waiters, store, state.history, self._machine.revision)
        state.scanned_rows += scanned
        if order is None:
            return Selection(self._header(), [], query.prefix)
        own = store.get(own_key := waiters + query.waiter) if query.waiter else None
        place = order.bisect_left((own[1], own_key)) if own else len(order)
        neighbors = {order[0], *order[place - 1 : place + 1]} if place else order[:2]
        keys = [holders + b"0"] if place else []
        keys += [query.prefix + LOCK_SLOTS, *sorted(key for _, key in neighbors)]
        named = ((key, item) for key in keys if (item := store.get(key)))
        items: list[Any] = []
        size = 0
        for key, item in chain(() if place else store.items(holders, prefix_end(holders)), named):
            if len(items) >= KEYS_PER_REPLY_MAX or size >= REPLY_BYTES_MAX:
                return Selection(self._header(), [], query.prefix)
            items.append((key, item))
            size += len(key) + len(item[0])
            state.scanned_rows += 1
        return Selection(self._header(), items, None)

    def _as_of(self, query: AsOf) -> PastResult | Failure:
        """Answer a query as of a revision."""
        state, current = self._machine.tracked, self._machine.revision
        if state is None:
            return NOT_TRACKED
        if failure := _check_retained(state, query.history_id, query.revision, query):
            return failure
        if query.revision > current:
            return Failure(BEHIND, f"revision {query.revision} is ahead of this replica, which is at {current}")
        past = HistoricalStoreView(self._machine.store, state, query.revision)
        return PastResult(self._header(), READ_HANDLERS[type(query.query)](past, query.query))

    def _changes(self, query: Changes) -> ChangePage | Failure:
        """Return a page of the changes in a range, and the position of the first row that was not examined."""
        state = self._machine.tracked
        if state is None:
            return NOT_TRACKED
        history, start, end = state.history, query.start, query.end
        history.trimmed.watch(start, end)
        if failure := _check_retained(state, query.history_id, query.revision - 1, query):
            return failure
        following = max((self._machine.revision + 1, 0), (query.revision, query.position))
        is_indexed = end == start + b"\0" and query.revision > history.floor
        if is_indexed and history.by_key.first_after(start, query.revision - 1) is None:
            return ChangePage(self._header(), [], *following)
        changes: list[Any] = []
        size = scanned = 0
        last: Any = None
        for row in _rows_since(history, query.revision, query.position):
            if size >= REPLY_BYTES_MAX or scanned >= SCANNED_ROWS_MAX:
                following = (row[0], _position_of(history, row, last))
                break
            scanned += 1
            last = row
            if start <= row[2] and (end is None or row[2] < end):
                changes.append(row)
                size += row_bytes(row)
        state.scanned_rows += scanned
        return ChangePage(self._header(), changes, *following)

    def _leases(self, query: Leases) -> LeasePage:
        """Return a page of the leases of an owner."""
        if (state := self._machine.tracked) is None:
            return LeasePage(self._header(), [], None)
        leases = list(islice(state.leases.since(query.first), query.limit + 1))
        state.scanned_rows += len(leases)
        cursor = leases.pop().id if len(leases) > query.limit else None
        return LeasePage(self._header(), [each for each in leases if state.leases.get(each.id, query.owner)], cursor)

    def _lease_keys(self, query: LeaseKeys) -> KeyPage:
        """Return a page of the keys of a lease."""
        state, size = self._machine.tracked, 0
        keys: list[bytes] = []
        for key in state.keys_of_lease(query.id, query.start) if state else ():
            if len(keys) >= KEYS_PER_REPLY_MAX or size >= REPLY_BYTES_MAX:
                return KeyPage(tuple(keys), key)
            keys.append(key)
            size += len(key)
        return KeyPage(tuple(keys), None)

    def _stats(self, query: TrackingStats) -> TrackingReport:
        """Return the sizes and limits of the tracked state."""
        if (state := self._machine.tracked) is None:
            return TrackingReport(self._header())
        history = state.history
        sizes = (history.count, history.size_bytes, history.rows_max, history.bytes_max)
        return TrackingReport(self._header(), *sizes, state.leases.count_live(), state.next_expiry_ms())


def _rows_since(history: History, revision: int, position: int) -> Iterator[HistoryRow]:
    """Iterate over the rows from a position of Changes on, beginning with those that were kept below the floor."""
    rows = history.rows.since(revision, position)
    if revision <= history.floor:
        rows = chain(history.trimmed.since(revision, position), rows)
    return islice(rows, -position, None) if position < 0 else rows


def _position_of(history: History, row: HistoryRow, previous: HistoryRow) -> int:
    """Return the position of Changes that begins with `row`, within its revision."""
    if row[0] != previous[0]:
        return 0
    if row[1] != previous[1]:
        return row[1]
    return -sum(1 for _ in takewhile(lambda each: each is not row, _rows_since(history, row[0], 0)))


def _check_retained(
    state: TrackedState, history_id: int, revision: int, query: Select | Changes | AsOf
) -> Failure | None:
    """Return a Failure unless the history has the given id, and knows the changes of the query after `revision`."""
    history = state.history
    if history_id not in (0, history.id):
        why = "the revision is from another cluster, or from before a restore, a recovery or a repair"
    elif revision < history.floor and _has_lost(history.trimmed, revision, query):
        why = f"the history reaches back to revision {history.floor}, not {revision}"
    else:
        return None
    return Failure(COMPACTED, (f"{why}: read the current keys, and continue from there", history.floor))


def _has_lost(trimmed: Trimmed, revision: int, query: Select | Changes | AsOf) -> bool:
    """Return whether `query` may lack a trimmed change of its keys after `revision`."""
    if not isinstance(query, AsOf):
        return trimmed.has_lost(query.start, query.end, revision)
    read = query.footprint()
    spans = [*read.scanned, *((key, key + b"\0") for key in read.read)]
    kept = sorted(row[2] for row in trimmed.since(revision + 1))  # views of the past don't read these rows
    return any(trimmed.has_lost(*span, revision) or has_key_in(kept, *span) for span in spans)
