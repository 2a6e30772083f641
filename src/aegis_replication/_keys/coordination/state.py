"""The tracked state of a key-value machine: its leases and views of past revisions, and the machine's interface."""

from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice, repeat, takewhile
from math import inf
from operator import itemgetter
from typing import Any, Final, Protocol

from sortedcontainers import SortedList  # type: ignore[import-untyped]

from aegis_replication._keys.coordination.arrivals import Arrivals
from aegis_replication._keys.coordination.history import History
from aegis_replication._keys.coordination.items import OVERDUE_EXPIRES_MS, expiry_of
from aegis_replication._keys.coordination.tables import Tables
from aegis_replication.state_machine.base import REFUSED, STEP_KEYS, Failure, Steps
from aegis_replication.state_machine.coordination import ANY_OWNER, PUT, Lease
from aegis_replication.state_machine.store import Change, OrderedStore, Stored

NOT_TRACKED: Final = Failure(REFUSED, "the group hasn't begun to track changes yet: send again")
EXPIRING: Final = Failure(REFUSED, "a key of this transaction expires as soon as it is unlocked: send again")


class LeaseTable:
    """Leases, ordered by id and by deadline. The table changes only through `put` and `remove`."""

    def __init__(self) -> None:
        self.clock_ms = 0  # only a Tick advances it
        self._leases: dict[int, Lease] = {}
        self._ids: Any = SortedList()
        self._deadlines: Any = SortedList()
        self._mark_count = 0

    def __len__(self) -> int:
        return len(self._leases)

    def count_live(self) -> int:
        """Return the number of leases, without the marks of annulled ones."""
        return len(self._leases) - self._mark_count

    def get(self, id: int, owner: bytes = ANY_OWNER) -> Lease | None:
        """Return a lease, or None if `owner` has no lease with this id. The mark of an Annul is no lease."""
        lease = self._leases.get(id)
        return lease if lease is not None and lease.ttl_ms and owner in (ANY_OWNER, lease.owner) else None

    def get_mark(self, id: int, owner: bytes = ANY_OWNER) -> Lease | None:
        """Return the mark that an Annul has left of a lease of `owner`, or None."""
        lease = self._leases.get(id)
        return lease if lease is not None and not lease.ttl_ms and owner in (ANY_OWNER, lease.owner) else None

    def next_to_expire(self) -> Lease | None:
        """Return the lease with the earliest deadline, or None if there are no leases."""
        return self._leases[self._deadlines[0][1]] if self._leases else None

    def since(self, id: int) -> Iterator[Lease]:
        """Iterate over the leases from an id on. The next write invalidates the iterator."""
        return map(self._leases.__getitem__, self._ids.irange(id))

    def put(self, lease: Lease) -> None:
        """Add a lease, or replace the lease with the same id."""
        if (previous := self._leases.get(lease.id)) is None:
            self._ids.add(lease.id)
        else:
            self._deadlines.remove((previous.deadline_ms, lease.id))
            self._mark_count -= not previous.ttl_ms
        self._mark_count += not lease.ttl_ms
        self._leases[lease.id] = lease
        self._deadlines.add((lease.deadline_ms, lease.id))

    def remove(self, id: int) -> None:
        """Remove a lease that exists."""
        lease = self._leases.pop(id)
        self._mark_count -= not lease.ttl_ms
        self._deadlines.remove((lease.deadline_ms, id))
        self._ids.remove(id)

    def snapshot(self) -> Iterator[Lease]:
        """Return the leases as of this call, ordered by id."""
        return map(self._leases.copy().__getitem__, list(self._ids))


class TrackedState:
    """The history, the leases, and the indexes of the keys that have a lease or a ttl."""

    def __init__(self, tables: Tables, history_id: int, floor: int, rows_max: int, bytes_max: int) -> None:
        self.history = History(tables.history, history_id, floor, rows_max, bytes_max)
        self.leases = LeaseTable()
        self.arrivals = Arrivals()
        # Invariant: between commands, the indexes match the items in the store.
        self._by_lease, self._by_expiry = tables.by_lease, tables.by_expiry
        self._none_due_before_ms: float = 0  # at most the earliest `expires_ms`; spares most writes a look at the index
        # Hints for the replica, which are not replicated: whether the last Tick left only locked keys due, how many
        # leases and keys have been given an end so far, and how many rows queries have scanned since the replica reset
        # the number.
        self.is_expiry_blocked = False
        self.expiring_total = 0
        self.scanned_rows = 0

    def record_changes(self, revision: int, changes: Sequence[Change], removal_cause: int, first: int = 0) -> Steps:
        """Add changes of a successful command to the history, from position `first`, and to the indexes, in steps."""
        for position, (key, before, after) in enumerate(changes, first):
            self.history.append((revision, position, key, before, after, PUT if after else removal_cause))
            self.reindex(key, before, after)
            if not (position + 1) % STEP_KEYS:
                yield STEP_KEYS
                yield from self.history.trim()  # the result is the same, and the index of keys stays bounded
        yield from self.history.trim()

    def reindex(self, key: bytes, before: Stored | None, after: Stored | None) -> None:
        """Update the indexes after the item of `key` has changed."""
        if (before is None or len(before) == 2) and (after is None or len(after) == 2):
            return  # the usual case in bulk writes: neither item has metadata
        old, new = expiry_of(before), expiry_of(after)
        if old != new:
            for index, removed, added in zip((self._by_lease, self._by_expiry), old, new, strict=True):
                if removed:
                    index.remove((removed, key))
                if added:
                    index.add((added, key))
                    self.expiring_total += not removed
            if 0 < new[1] < self._none_due_before_ms:
                self._none_due_before_ms = new[1]

    def keys_of_lease(self, lease: int, start: bytes = b"") -> Iterator[bytes]:
        """Iterate over the keys of a lease from `start` on, in key order."""
        return (key for _, key in takewhile(lambda pair: pair[0] == lease, self._by_lease.irange((lease, start))))

    def due_keys(self, now_ms: int) -> Iterator[bytes]:
        """Iterate over the keys whose `expires_ms` has been reached, the earliest first."""
        return (key for _, key in takewhile(lambda pair: pair[0] <= now_ms, self._by_expiry.irange((0, b""))))

    def has_due_keys(self, now_ms: int) -> bool:
        """Return whether the `expires_ms` of any key has been reached."""
        if self._none_due_before_ms <= now_ms:
            self._none_due_before_ms = self.next_expiry_ms() or inf
        return self._none_due_before_ms <= now_ms

    def overdue_keys(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterate over the keys of a range that have outlived their lease because they were locked."""
        for expires_ms, key in self._by_expiry.irange((OVERDUE_EXPIRES_MS, start)):
            if expires_ms != OVERDUE_EXPIRES_MS or (end is not None and key >= end):
                return
            yield key

    def next_expiry_ms(self) -> int:
        """Return the earliest `expires_ms` of any key, or 0 if there is none."""
        return next(self._by_expiry.irange((0, b"")), (0, b""))[0]

    def expiry_lag_ms(self, now_ms: int) -> int:
        """Return how long the oldest key with a ttl is overdue, or 0 if none is."""
        return max(now_ms - next(self._by_expiry.irange((OVERDUE_EXPIRES_MS + 1, b"")), (now_ms, b""))[0], 0)


class TrackingMachine(Protocol):
    """The part of a key-value machine that the handlers of tracking, queues and instances use."""

    store: OrderedStore
    tracked: TrackedState | None
    now_ms: int
    term: int

    @property
    def revision(self) -> int:
        """The current revision."""

    def is_key_locked(self, key: bytes) -> bool:
        """Return whether a prepared transaction holds a lock on `key`, shared or exclusive."""

    def remove_keys(self, keys: Iterable[bytes], cause: int) -> Steps:
        """Delete keys in one revision, in steps."""


class HistoricalStoreView:
    """The items as of `revision`, which must not be below the history's floor. The next write invalidates the view.

    The cost of a read is independent of writes outside its range.
    """

    __slots__ = ("_revision", "_state", "_store")

    def __init__(self, store: OrderedStore, state: TrackedState, revision: int) -> None:
        self._store, self._state, self._revision = store, state, revision

    def get(self, key: bytes, /) -> Stored | None:
        """Return the item that `key` had, or None."""
        row = self._state.history.by_key.first_after(key, self._revision)
        return self._store.get(key) if row is None else row[3]

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, Stored]]:
        """Iterate over the keys and items that [start, end) had."""
        return ((key, former) for key, former, _ in self.versions(start, end, reverse=reverse) if former is not None)

    def versions(
        self, start: bytes, end: bytes | None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Stored | None, Stored | None]]:
        """Yield each key of [start, end) that exists or may have existed, with its former and its current item."""
        state, previous = self._state, None
        pairs: Iterable[tuple[bytes, Stored | None]] = self._store.items(start, end, reverse=reverse)
        removed = zip(self._removed(start, end, reverse=reverse), repeat(None))
        for key, item in merge(pairs, removed, key=itemgetter(0), reverse=reverse):
            if key != previous:  # of equal keys, the merge yields the store's first
                row, previous = state.history.by_key.first_after(key, self._revision), key
                state.scanned_rows += 1
                yield key, item if row is None else row[3], item

    def _removed(self, start: bytes, end: bytes | None, *, reverse: bool) -> Iterable[bytes]:
        """Return the ordered keys of a range that were removed since the revision, and possibly some removed earlier.

        They come from the index, unless fewer rows were written since. Many keys of a queue were removed earlier.
        """
        history = self._state.history
        count = history.by_key.count_removed(start, end)
        rows = list(islice(history.rows.since(self._revision + 1), count))
        self._state.scanned_rows += len(rows)
        if len(rows) == count:
            return history.by_key.removed(start, end, reverse=reverse)
        keys = {row[2] for row in rows if row[4] is None}
        return sorted([key for key in keys if start <= key and (end is None or key < end)], reverse=reverse)
