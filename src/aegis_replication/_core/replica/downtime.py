"""The clock readings with which a sole node counts the time in which it was stopped.

In a cluster, an outage must not use up leases and claims, and no node knows how long the others have run. A *sole
node*, the only member of its cluster, may be open for a second a day. It therefore lets time pass while it is stopped.
That is safe because a holder stops trusting its lease one ttl after it has sent the last renewal, and the node reads
its clock after it has received that.

The lease clock of a sole node never pauses, so one reading tells its value at every later time, and nothing has to be
written at a stop, which may be a crash. The host saves new readings before the log entries that follow them. A reading
is void once a later leader has written, because that one may have run a release whose clock pauses.
"""

from collections.abc import Mapping

import msgspec

from aegis_replication._base.ids import GroupId, Term


class Reading(msgspec.Struct, frozen=True, array_like=True):
    """The clocks of one group in `term`, at the time `at_ms` of the node's monotonic clock."""

    term: Term
    at_ms: float
    stamp_ms: int
    lease_ms: float | None  # None: the group has no lease clock

    def stamp_at(self, now_ms: float) -> int:
        """Return the stamp at `now_ms`, unless the wall clock has been set."""
        return self.stamp_ms + int(now_ms - self.at_ms)

    def lease_at(self, now_ms: float) -> float | None:
        """Return the value of the lease clock at `now_ms`."""
        return None if self.lease_ms is None else self.lease_ms + (now_ms - self.at_ms)


class Downtime:
    """The readings of a node's groups. `Groups` and all its replicas share this object."""

    def __init__(self, readings: Mapping[GroupId, Reading] = {}, *, has_remote_clients: bool = True) -> None:
        self.readings = dict(readings)  # empty unless the node is sole
        self.has_remote_clients = has_remote_clients  # whether clients may run on while the node is stopped
        self.is_sole = False
        self.is_unsaved = False  # whether the host has yet to save the readings

    def set_sole(self, is_sole: bool) -> None:
        """Record whether the node is the only member of its cluster."""
        self.is_sole = is_sole
        if self.readings and not is_sole:
            self.readings = {}
            self.is_unsaved = True

    def record(self, group: GroupId, reading: Reading) -> None:
        """Replace the reading of `group`, and have the host save it."""
        self.readings[group] = reading
        self.is_unsaved = True
