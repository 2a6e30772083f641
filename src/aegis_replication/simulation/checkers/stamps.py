"""Checks that the timestamps of a leader's entries advance steadily, even if its wall clock jumps."""

from aegis_replication._base.ids import LogIndex, NodeId, Term
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.stamps import LEAP_MS, SLEW_RATE
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import Kind

_SMALL_LEAPS = 5
"""How many small clock jumps, which timestamps follow at once, may occur between two entries."""


class StampChecker:
    """The newest command entry of each leader of one group, and when it was made by that leader's monotonic clock."""

    def __init__(self) -> None:
        self._last_stamp_by_leader: dict[NodeId, tuple[Term, LogIndex, int, float]] = {}
        self.donor_ms = 0  # the time of the shard that was taken over last, to which stamps may jump

    def on_turn(self, node: NodeId, replica: Replica) -> None:
        """Compare the time in a new entry's stamp with the time that has passed since the one before."""
        raft, log = replica.raft, replica.raft.log
        if not raft.is_leader:
            self._last_stamp_by_leader.pop(node, None)
            return
        before = self._last_stamp_by_leader.get(node)
        if log.last_index == log.base.index or (before is not None and before[1] == log.last_index):
            return
        entry = log.get(log.last_index)
        if entry.kind != Kind.COMMANDS or entry.term != raft.term:
            return
        self._last_stamp_by_leader[node] = (raft.term, entry.index, entry.stamp >> 16, replica.now_ms)
        if before is None or before[0] != raft.term:
            return
        passed_ms, shown_ms = replica.now_ms - before[3], (entry.stamp >> 16) - before[2]
        jump_ms = max(0, self.donor_ms - before[2])
        if not SLEW_RATE * passed_ms - 2.0 <= shown_ms <= jump_ms + 2.0 * passed_ms + _SMALL_LEAPS * LEAP_MS:
            raise InvariantBroken(
                "time goes on",
                f"{node} stamps entries {before[1]} and {entry.index} {shown_ms} ms apart, {passed_ms:.0f} ms passed",
            )
