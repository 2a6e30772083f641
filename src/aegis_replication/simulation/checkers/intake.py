"""Checks a leader's intake: it stays within its memory limits, and its timestamps advance despite clock jumps."""

import msgspec

from aegis_replication._base.ids import LogIndex, NodeId, Term
from aegis_replication._core.consensus.messages import InstallSnapshot, Message
from aegis_replication._core.engines.dry_runs import DryRuns
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.snapshot_sending import WINDOW_CHUNKS
from aegis_replication._core.replica.stamps import LEAP_MS, SLEW_RATE
from aegis_replication.errors import InvariantBroken
from aegis_replication.log import Kind
from aegis_replication.state_machine.coordination import Renew, Tick, Track

_URGENT_TAGS = [each.__struct_config__.tag for each in (Renew, Tick, Track)]
_FRAMING_ALLOWANCE_BYTES = 1024  # allowance for the framing of uncommitted commands
_SMALL_LEAPS = 5
"""How many small clock jumps, which timestamps follow at once, may occur between two entries."""


class BackpressureChecker:
    """Bounds each leader's backlog by the configured limit, or by its backlog at election if that is larger.

    No-ops, configurations and framing are exempt, because they are never refused. So is a single oversized command when
    nothing else is in flight, which could otherwise never be accepted, and so are the commands that keep leases alive,
    for which the intake has a reserve.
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
        urgent = _urgent_commands(replica) if taken > most and commands > 1 else []
        if taken - sum(map(len, urgent)) > most and commands - len(urgent) > 1:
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


def _urgent_commands(replica: Replica) -> list[bytes]:
    """Return the uncommitted commands that may use the intake's reserve."""
    log, commands = replica.raft.log, list(replica.intake.commands)
    for entry in log.slice(log.committed + 1, log.last_index + 1):
        if entry.kind == Kind.COMMANDS:
            commands += map(bytes, msgspec.msgpack.decode(entry.payload, type=list[msgspec.Raw]))
    return list(filter(_is_urgent, commands))


def _is_urgent(command: bytes) -> bool:
    """Return whether an encoded command may use the intake's reserve."""
    match msgspec.msgpack.decode(command):
        case [_session, _sequence, _floor, [tag, *_]]:
            return tag in _URGENT_TAGS
    return False


def check_chunk_window(node: NodeId, target: NodeId, message: Message, replica: Replica, chunk_bytes: int) -> None:
    """Check that at most one window of chunks is in flight to a follower."""
    if isinstance(message, InstallSnapshot):
        in_flight = replica.sending.in_flight_bytes(target)
        if in_flight > WINDOW_CHUNKS * chunk_bytes:
            raise InvariantBroken("chunks within the window", f"{node} has {in_flight} bytes on the way to {target}")


class StampChecker:
    """The newest command entry of each leader of one group, and when it was made by that leader's monotonic clock."""

    def __init__(self) -> None:
        self._last_stamp_by_leader: dict[NodeId, tuple[Term, LogIndex, int, float]] = {}
        self._dry_run_began_ms: dict[tuple[NodeId, int], float] = {}  # by leader and stamp
        self.donor_ms = 0  # the time of the shard that was taken over last, to which stamps may jump

    def on_turn(self, node: NodeId, replica: Replica) -> None:
        """Compare the time in a new entry's stamp with the time that has passed since the one before."""
        raft, log = replica.raft, replica.raft.log
        if not raft.is_leader:
            self._last_stamp_by_leader.pop(node, None)
            return
        if isinstance(runs := replica.commands.dry_runs, DryRuns) and runs._basis is not None:
            self._dry_run_began_ms.setdefault((node, runs._basis.stamp), replica.now_ms)
        before = self._last_stamp_by_leader.get(node)
        if log.last_index == log.base.index or (before is not None and before[1] == log.last_index):
            return
        entry = log.get(log.last_index)
        if entry.kind != Kind.COMMANDS or entry.term != raft.term:
            return
        stamped_ms = self._dry_run_began_ms.pop((node, entry.stamp), replica.now_ms)
        self._last_stamp_by_leader[node] = (raft.term, entry.index, entry.stamp >> 16, stamped_ms)
        if before is None or before[0] != raft.term:
            return
        passed_ms, shown_ms = stamped_ms - before[3], (entry.stamp >> 16) - before[2]
        jump_ms = max(0, self.donor_ms - before[2])
        if not SLEW_RATE * passed_ms - 2.0 <= shown_ms <= jump_ms + 2.0 * passed_ms + _SMALL_LEAPS * LEAP_MS:
            raise InvariantBroken(
                "time goes on",
                f"{node} stamps entries {before[1]} and {entry.index} {shown_ms} ms apart, {passed_ms:.0f} ms passed",
            )
