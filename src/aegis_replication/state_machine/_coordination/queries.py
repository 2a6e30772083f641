"""The handlers of the queries that read whole items, past revisions, changes and leases.

Results hold items and rows as stored tuples, which clients decode as WholeItem and KeyChange.
"""

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import chain, islice
from typing import Any, Final

from aegis_replication.state_machine._coordination.state import (
    NOT_TRACKED,
    HistoricalStoreView,
    TrackedState,
    TrackingMachine,
)
from aegis_replication.state_machine._coordination.tables import row_bytes
from aegis_replication.state_machine._reading import READ_HANDLERS
from aegis_replication.state_machine.base import BEHIND, COMPACTED, Failure
from aegis_replication.state_machine.commands import KEYS_PER_REPLY_MAX, REPLY_BYTES_MAX, KeyPage
from aegis_replication.state_machine.coordination import (
    ANY_OWNER,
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
        size, origins = 0, () if query.limit else state.history.origins
        unchanged = tuple(state.history.unchanged_since(origin, query.start, query.end) for origin in origins)
        for key, item in self._items_at(state, query.start, query.end, at):
            if len(items) >= query.limit or size >= REPLY_BYTES_MAX:
                cursor = items[-1][0] + b"\0" if items else query.start
                return Selection(self._header(), items, cursor, origins, unchanged)
            items.append((key, item))
            size += len(key) + len(item[0])
        return Selection(self._header(), items, None, origins, unchanged)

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

    def _as_of(self, query: AsOf) -> PastResult | Failure:
        """Answer a query as of a revision."""
        state, current = self._machine.tracked, self._machine.revision
        if state is None:
            return NOT_TRACKED
        if failure := _check_retained(state, query.history_id, query.revision):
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
        rows = history.rows.since(query.revision, query.position)
        if query.revision <= history.floor:
            rows = chain(history.trimmed.since(query.revision, query.position), rows)
        following = max((self._machine.revision + 1, 0), (query.revision, query.position))
        changes: list[Any] = []
        size = scanned = last_revision = 0
        for row in rows:
            if size >= REPLY_BYTES_MAX or scanned >= SCANNED_ROWS_MAX:
                following = (row[0], row[1] if row[0] == last_revision else 0)
                break
            scanned += 1
            last_revision = row[0]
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
        return LeasePage(self._header(), [each for each in leases if query.owner in (ANY_OWNER, each.owner)], cursor)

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
        return TrackingReport(self._header(), *sizes, len(state.leases), state.next_expiry_ms())


def _check_retained(
    state: TrackedState, history_id: int, revision: int, only: Select | Changes | None = None
) -> Failure | None:
    """Return a Failure unless the history has the given id, and all changes after `revision` are known.

    With `only`, changes outside the range of that query don't count.
    """
    history = state.history
    if history_id not in (0, history.id):
        why = "the revision is from another cluster, or from before a restore or recovery"
    elif revision < history.floor and (only is None or history.trimmed.has_lost(only.start, only.end, revision)):
        why = f"the history reaches back to revision {history.floor}, not {revision}"
    else:
        return None
    return Failure(COMPACTED, (f"{why}: read the current keys, and continue from there", history.floor))
