"""Mutants of client sessions and deduplication (thesis §6.3)."""

from collections.abc import Iterator
from typing import Any

from aegis_replication.log import Entry
from aegis_replication.simulation.mutants.mutant import MutantGroup
from aegis_replication.state_machine.base import REFUSED, Failure, Steps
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
