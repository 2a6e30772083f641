"""Mutants of client sessions and deduplication (thesis §6.3)."""

from collections.abc import Iterator
from typing import Any

from aegis_replication.log import Entry
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead
from aegis_replication.state_machine.base import REFUSED, Failure, Steps
from aegis_replication.state_machine.sessions import SessionMachine


def _reopen_expired_sessions(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    for name, sequence, _, _ in machine._decode(entry):
        if name and sequence and name not in machine._sessions:
            machine._open_session(name, None, entry.stamp)
    return (yield from apply_in_steps(machine, entry))


def _cache_refusals_as_results(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    results = yield from apply_in_steps(machine, entry)
    for (name, sequence, _, _), result in zip(machine._decode(entry), results, strict=True):
        session = machine._sessions.get(name)
        if session is not None and type(result) is Failure and result.status == REFUSED and sequence >= session.floor:
            session.results[sequence] = result
    return results


def _forget_session_results(apply_in_steps: Any, machine: SessionMachine, entry: Entry) -> Steps:
    for session in machine._sessions.values():
        session.results.clear()
    return (yield from apply_in_steps(machine, entry))


def _snapshot_without_sessions(machine: SessionMachine) -> Iterator[bytes]:
    return machine._snapshot_pieces([], machine.inner.freeze())


SESSION_MUTANTS = (
    Mutant(
        "forgotten_session_is_new",
        "a command of a session that was forgotten is applied as new",
        (around(SessionMachine, "apply_in_steps", _reopen_expired_sessions),),
    ),
    Mutant(
        "refusal_remembered",
        "a refused command is remembered, and refused for ever",
        (around(SessionMachine, "apply_in_steps", _cache_refusals_as_results),),
    ),
    Mutant(
        "retry_applied_again",
        "the results of earlier commands are not kept",
        (around(SessionMachine, "apply_in_steps", _forget_session_results),),
    ),
    Mutant(
        "sessions_not_in_snapshot",
        "the table of sessions is not in the snapshot",
        (instead(SessionMachine, "freeze", _snapshot_without_sessions),),
    ),
)
