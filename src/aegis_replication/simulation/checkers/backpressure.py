"""Checks backpressure: a leader stays within its memory limits, whatever followers and clients do."""

from aegis_replication._base.ids import NodeId, Term
from aegis_replication._core.replica.replica import Replica
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import Kind

_FRAMING_ALLOWANCE_BYTES = 1024  # allowance for the framing of uncommitted commands


class BackpressureChecker:
    """Bounds each leader's backlog by the configured limit, or by its backlog at election if that is larger.

    No-ops, configurations and framing are exempt, because they are never refused. So is a single oversized command when
    nothing else is in flight, which could otherwise never be accepted.
    """

    def __init__(self) -> None:
        # By leader: its term, and its uncommitted and unapplied bytes at election.
        self._backlog_at_election: dict[NodeId, tuple[Term, int, int]] = {}

    def on_turn(self, node: NodeId, replica: Replica) -> None:
        """Check a leader's uncommitted and unapplied bytes after a turn."""
        raft, log = replica.raft, replica.raft.log
        if not raft.is_leader:
            self._backlog_at_election.pop(node, None)
            return
        unapplied = log.bytes_between(replica.applied, log.committed)
        at_first = self._backlog_at_election.get(node)
        if at_first is None or at_first[0] != raft.term:
            at_first = self._backlog_at_election[node] = (raft.term, _uncommitted_backlog(replica)[0], unapplied)
        _, tail_bytes, unapplied_bytes = at_first
        most = max(raft.config.max_uncommitted_bytes, tail_bytes) + _FRAMING_ALLOWANCE_BYTES
        # Scan the tail only if its size with framing exceeds the limit, which is rare.
        taken, commands = (
            (0, 0) if log.uncommitted_bytes + replica.intake.size_bytes <= most else _uncommitted_backlog(replica)
        )
        if taken > most and commands > 1:
            raise InvariantBroken(
                "a leader's backlog stays within its limits",
                f"{node} has taken {taken:,} bytes of commands that no majority has, the limit is {most:,}",
            )
        # A whole tail may commit at once, in addition to the entries being applied.
        most = max(raft.config.max_unapplied_bytes, unapplied_bytes) + 2 * most
        if unapplied > most:
            raise InvariantBroken(
                "a leader's backlog stays within its limits",
                f"{node} has {unapplied:,} bytes of committed entries to apply, the limit is {most:,}",
            )


def _uncommitted_backlog(replica: Replica) -> tuple[int, int]:
    """Return the size in bytes and the number of a leader's accepted but uncommitted commands."""
    log = replica.raft.log
    tail = log.slice(log.committed + 1, log.last_index + 1)
    size_bytes = sum(len(entry.payload) for entry in tail if entry.kind == Kind.COMMANDS) + replica.intake.size_bytes
    return size_bytes, sum(entry.count for entry in tail) + len(replica.intake.commands)
