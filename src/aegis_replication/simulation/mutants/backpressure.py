"""Mutants of a leader's backpressure."""

from typing import Any

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.replica.intake import Intake
from aegis_replication.simulation.mutants.mutant import MutantGroup

bugs = MutantGroup()


@bugs.instead(Intake, "_exceeded_limit")
def room_not_checked(intake: Intake, size_bytes: int, applied: LogIndex) -> str:
    """A leader takes every command, however much is uncommitted or not applied."""
    return ""


@bugs.around(Intake, "_exceeded_limit")
def waiting_not_counted(shortage: Any, intake: Intake, size_bytes: int, applied: LogIndex) -> str:
    """Commands that wait for their entry don't count among what a leader holds."""
    size, intake.size_bytes = intake.size_bytes, 0
    result: str = shortage(intake, size_bytes, applied)
    intake.size_bytes = size
    return result
