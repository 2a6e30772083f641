"""Checks what reads without a quorum rely on: exclusive leases, staleness bounds, and monotonic replicas."""

from bisect import bisect_left
from collections.abc import Mapping

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.replica.effects import RoleChanged
from aegis_replication._core.replica.replica import Replica
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.host import Host


def check_leases(host: Host, change: RoleChanged, hosts: Mapping[NodeId, Host]) -> None:
    """Check that no leader is elected while an earlier leader's lease is valid (thesis §6.4.1)."""
    if change.role != "leader":
        return
    for other in hosts.values():
        if other is host or other.state not in ("up", "paused") or change.group not in other.groups.replicas:
            continue
        raft = other.replica(change.group).raft
        left_ms = raft.lease_until_ms - other.own_clock.now_ms
        if left_ms > 0 and raft.term < change.term:
            raise InvariantBroken(
                "a lease ends before another leads",
                f"group {change.group}: {host.node} leads term {change.term}, and {other.node} has a lease of term "
                f"{raft.term} for another {left_ms:.3f} ms of its clock",
            )


class AcknowledgedIndexes:
    """The highest acknowledged index over time, which is the lower bound for bounded-staleness reads."""

    def __init__(self) -> None:
        self._times_ms: list[float] = []
        self._indexes: list[LogIndex] = []  # rising

    def note(self, now_ms: float, index: LogIndex) -> None:
        """Record that entry `index` was acknowledged to a client."""
        if not self._indexes or index > self._indexes[-1]:
            self._times_ms.append(now_ms)
            self._indexes.append(index)

    def before(self, moment_ms: float) -> LogIndex:
        """Return the highest index that was acknowledged before `moment_ms`."""
        position = bisect_left(self._times_ms, moment_ms)
        return self._indexes[position - 1] if position else 0


class MonotonicReadChecker:
    """The newest state of one group that each node was ready to show to readers who take any committed state."""

    def __init__(self) -> None:
        self._readable_indexes: dict[NodeId, LogIndex] = {}

    def on_turn(self, node: NodeId, replica: Replica) -> None:
        """Raise InvariantBroken if `node` would show an older state than before."""
        if not replica.raft.may_show(replica.applied):
            return
        before = self._readable_indexes.get(node, 0)
        if replica.applied < before:
            raise InvariantBroken(
                "level one never goes back", f"{node} shows entry {replica.applied}, and showed {before} before"
            )
        self._readable_indexes[node] = replica.applied

    def forget(self, node: NodeId) -> None:
        """Note that the disk of `node` is another one now."""
        self._readable_indexes.pop(node, None)
