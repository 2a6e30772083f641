"""Mutants of machines with their own storage (etcd's post-mortem of 3.5)."""

from typing import Any

from aegis_replication._base.ids import SessionId
from aegis_replication._core.replica import replica
from aegis_replication._core.replica.restoring import MachineStart, restore_machine
from aegis_replication.log import NOTHING, Entry, RecoveredGroup
from aegis_replication.simulation.mutants.mutant import MutantGroup
from aegis_replication.state_machine.base import DurableMachine, Steps
from aegis_replication.state_machine.durable_sessions import DurableSessionMachine

bugs = MutantGroup()


@bugs.instead(replica, "restore_machine")
def own_position_ignored(
    machine: Any, group: int, recovered: RecoveredGroup, pieces: Any, size_bytes: int
) -> MachineStart:
    """After a restart a machine on a disk of its own gets everything since the snapshot, whatever it has already."""
    start = restore_machine(machine, group, recovered, pieces, size_bytes)
    if isinstance(machine, DurableMachine):
        return MachineStart(recovered.snapshot.id if recovered.snapshot is not None else NOTHING)
    return start


@bugs.around(DurableSessionMachine, "apply_in_steps")
def position_before_effects(apply_in_steps: Any, machine: DurableSessionMachine, entry: Entry) -> Steps:
    """A machine's position is on its disk before the effects of the entry there."""
    machine.own.commit(entry.term, entry.index, {})
    return (yield from apply_in_steps(machine, entry))


@bugs.around(DurableSessionMachine, "_changed_rows")
def sessions_not_with_state(
    changed_rows: Any, machine: DurableSessionMachine, stamp: int
) -> dict[SessionId, bytes | None]:
    """A machine on a disk of its own keeps its effects and position, and not the sessions."""
    return {}
