"""Mutants of sessions (thesis §6.3), machines with their own storage (etcd's 3.5 post-mortem) and state comparisons."""

from collections.abc import Iterator
from typing import Any

from aegis_replication._base.ids import LogIndex, NodeId, SessionId
from aegis_replication._core.replica import replica
from aegis_replication._core.replica.comparison import Comparison, StateComparison
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.machine_parts import MachineParts
from aegis_replication._core.replica.own_checkpoints import OwnCheckpoints
from aegis_replication._core.replica.restoring import MachineStart, restore_machine
from aegis_replication.log import NOTHING, Entry, EntryId, RecoveredGroup
from aegis_replication.simulation.mutants.mutant import MutantGroup
from aegis_replication.state_machine.base import REFUSED, Failure, Steps
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine
from aegis_replication.state_machine.sessions import SessionMachine

bugs = MutantGroup()


@bugs.around(SessionMachine, "apply_in_steps")
def forgotten_session_is_new(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    """A command of a session that was forgotten is applied as new."""
    for name, sequence, _, _ in machine._decode(entry):
        if name and sequence and name not in machine._sessions:
            machine._open_session(name, None, entry.stamp)
    return (yield from apply_in_steps(machine, entry))


@bugs.around(SessionMachine, "apply_in_steps")
def refusal_remembered(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    """A refused command is remembered, and refused for ever."""
    results = yield from apply_in_steps(machine, entry)
    for (name, sequence, _, _), result in zip(machine._decode(entry), results, strict=True):
        session = machine._sessions.get(name)
        if session is not None and type(result) is Failure and result.status == REFUSED and sequence >= session.floor:
            session.results[sequence] = result
    return results


@bugs.around(SessionMachine, "apply_in_steps")
def retry_applied_again(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    """The results of earlier commands are not kept."""
    for session in machine._sessions.values():
        session.results.clear()
    return (yield from apply_in_steps(machine, entry))


@bugs.instead(SessionMachine, "freeze")
def sessions_not_in_snapshot(machine: SessionMachine) -> Iterator[bytes]:
    """The table of sessions is not in the snapshot."""
    return machine._snapshot_pieces([], machine.inner.freeze())


@bugs.instead(replica, "restore_machine")
def own_position_ignored(
    parts: MachineParts, group: int, recovered: RecoveredGroup, pieces: Any, size_bytes: int
) -> MachineStart:
    """After a restart a machine on a disk of its own gets everything since the snapshot, whatever it has already."""
    start = restore_machine(parts, group, recovered, pieces, size_bytes)
    if parts.durable is not None:
        return MachineStart(recovered.snapshot.id if recovered.snapshot is not None else NOTHING)
    return start


@bugs.around(DurableSessionMachine, "apply_in_steps")
def position_before_effects(apply_in_steps: Any, machine: DurableSessionMachine, entry: Entry) -> Steps:
    """A machine's position is on its disk before the effects of the entry there."""
    machine.own.commit(entry.term, entry.index, {})
    return (yield from apply_in_steps(machine, entry))


@bugs.around(DurableSessionMachine, "_changed_rows")
def sessions_not_with_state(
    changed_rows: Any, machine: DurableSessionMachine, *stamps: int
) -> dict[SessionId, bytes | None]:
    """A machine on a disk of its own keeps its effects and position, and not the sessions."""
    return {}


@bugs.instead(DurableSessionMachine, "sync")
def checkpoint_not_flushed(machine: DurableSessionMachine, position: EntryId) -> None:
    """The log is truncated after a checkpoint, although the machine's files aren't durable."""


@bugs.instead(OwnCheckpoints, "request_full_snapshot")
def follower_gets_no_state(snapshots: OwnCheckpoints) -> bool:
    """A follower's need for the state causes only another checkpoint."""
    return True


@bugs.instead(DurableSessionMachine, "query")
def read_during_restore(machine: DurableSessionMachine, query: bytes) -> Any:
    """A machine is asked between the steps of its restore."""
    return machine.inner.query(query)


@bugs.around(StateComparison, "advance")
def state_compared_late(
    advance: Any, comparison: StateComparison, applied: LogIndex, now_ms: float, effects: Effects, *, is_whole: bool
) -> None:
    """A replica that has gone past the entry where states are compared digests what it holds now."""
    if comparison.has_work(applied):
        applied = comparison.requested_index
    advance(comparison, applied, now_ms, effects, is_whole=is_whole)


@bugs.instead(Comparison, "find_differing")
def difference_overlooked(
    ended: Comparison, members: frozenset[NodeId], before: dict[NodeId, LogIndex]
) -> dict[NodeId, LogIndex]:
    """A leader asks for digests of the state, and takes them for equal."""
    return before
