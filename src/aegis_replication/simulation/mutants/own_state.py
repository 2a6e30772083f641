"""Mutants of machines with their own storage (etcd's post-mortem of 3.5)."""

from typing import Any

from aegis_replication._base.ids import SessionId
from aegis_replication._core.replica import replica
from aegis_replication._core.replica.restoring import MachineStart, restore_machine
from aegis_replication.log import NOTHING, Entry, RecoveredGroup
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around
from aegis_replication.state_machine.base import DurableMachine, Steps
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine


def _ignore_stored_position(
    machine: Any, group: int, recovered: RecoveredGroup, pieces: Any, size_bytes: int
) -> MachineStart:
    start = restore_machine(machine, group, recovered, pieces, size_bytes)
    if isinstance(machine, DurableMachine):
        return MachineStart(recovered.snapshot.id if recovered.snapshot is not None else NOTHING)
    return start


def _store_position_before_effects(apply_in_steps: Any, machine: DurableSessionMachine, entry: Entry) -> Steps:
    machine.own.commit(entry.term, entry.index, {})
    return (yield from apply_in_steps(machine, entry))


def _omit_session_rows(changed_rows: Any, machine: DurableSessionMachine, stamp: int) -> dict[SessionId, bytes | None]:
    return {}


DURABLE_MACHINE_MUTANTS = (
    Mutant(
        "own_position_ignored",
        "after a restart a machine on a disk of its own gets everything since the snapshot, whatever it has already",
        (Patch(replica, "restore_machine", lambda original: _ignore_stored_position),),
    ),
    Mutant(
        "position_before_effects",
        "a machine's position is on its disk before the effects of the entry there",
        (around(DurableSessionMachine, "apply_in_steps", _store_position_before_effects),),
    ),
    Mutant(
        "sessions_not_with_state",
        "a machine on a disk of its own keeps its effects and position, and not the sessions",
        (around(DurableSessionMachine, "_changed_rows", _omit_session_rows),),
    ),
)
