"""The table of a group's leases, and the replicated clock by which they expire."""

from collections.abc import Iterator
from typing import Any

from sortedcontainers import SortedList  # type: ignore[import-untyped]

from aegis_replication.state_machine.coordination import ANY_OWNER, Lease


class LeaseTable:
    """Leases, ordered by id and by deadline. The table changes only through `put` and `remove`."""

    def __init__(self) -> None:
        self.clock_ms = 0  # only a Tick advances it
        self._leases: dict[int, Lease] = {}
        self._ids: Any = SortedList()
        self._deadlines: Any = SortedList()

    def __len__(self) -> int:
        return len(self._leases)

    def get(self, id: int, owner: bytes = ANY_OWNER) -> Lease | None:
        """Return a lease, or None if `owner` has no lease with this id."""
        lease = self._leases.get(id)
        return lease if lease is not None and owner in (ANY_OWNER, lease.owner) else None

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
        self._leases[lease.id] = lease
        self._deadlines.add((lease.deadline_ms, lease.id))

    def remove(self, id: int) -> None:
        """Remove a lease that exists."""
        self._deadlines.remove((self._leases.pop(id).deadline_ms, id))
        self._ids.remove(id)

    def snapshot(self) -> Iterator[Lease]:
        """Return the leases as of this call, ordered by id."""
        return map(self._leases.copy().__getitem__, list(self._ids))
