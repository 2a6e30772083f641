"""The tracked state of a key-value machine, and what its commands and queries need from that machine."""

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final, Protocol

from aegis_replication.state_machine._coordination.history import History
from aegis_replication.state_machine._coordination.items import OVERDUE_EXPIRES_MS, expiry_of
from aegis_replication.state_machine._coordination.leases import LeaseTable
from aegis_replication.state_machine._coordination.tables import Tables
from aegis_replication.state_machine.base import REFUSED, STEP_KEYS, Failure, Steps
from aegis_replication.state_machine.coordination import PUT
from aegis_replication.state_machine.store import Change, OrderedStore, Stored

NOT_TRACKED: Final = Failure(REFUSED, "the group hasn't begun to track changes yet: send again")


class TrackedState:
    """The history, the leases, and the indexes of the keys that have a lease or a ttl."""

    def __init__(self, tables: Tables, history_id: int, floor: int, rows_max: int, bytes_max: int) -> None:
        self.history = History(tables.history, history_id, floor, rows_max, bytes_max)
        self.leases = LeaseTable()
        # Invariant: between commands, the indexes match the items in the store.
        self._by_lease, self._by_expiry = tables.by_lease, tables.by_expiry
        # Hints for the replica, which are not replicated: whether the last Tick left only locked keys due, and how many
        # rows queries have scanned since the replica reset the number.
        self.is_expiry_blocked = False
        self.scanned_rows = 0

    def record_changes(self, revision: int, changes: Sequence[Change], removal_cause: int) -> Steps:
        """Add the changes of a successful command to the history and the indexes, in steps."""
        for position, (key, before, after) in enumerate(changes):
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

    def keys_of_lease(self, lease: int, start: bytes = b"") -> Iterator[bytes]:
        """Iterate over the keys of a lease from `start` on, in key order."""
        return (key for _, key in takewhile(lambda pair: pair[0] == lease, self._by_lease.irange((lease, start))))

    def due_keys(self, now_ms: int) -> Iterator[bytes]:
        """Iterate over the keys whose `expires_ms` has been reached, the earliest first."""
        return (key for _, key in takewhile(lambda pair: pair[0] <= now_ms, self._by_expiry.irange((0, b""))))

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

    def remove_keys(self, keys: Sequence[bytes], cause: int) -> Steps:
        """Delete keys in one revision, in steps."""
