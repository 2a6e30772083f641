"""Mutants of a leader's backpressure."""

from typing import Any

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.replica.intake import Intake
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead


def _never_refuse_commands(intake: Intake, size_bytes: int, applied: LogIndex) -> str:
    return ""


def _ignore_queued_commands(shortage: Any, intake: Intake, size_bytes: int, applied: LogIndex) -> str:
    """Ignore the queued commands that are not in the log yet."""
    size, intake.size_bytes = intake.size_bytes, 0
    result: str = shortage(intake, size_bytes, applied)
    intake.size_bytes = size
    return result


BACKPRESSURE_MUTANTS = (
    Mutant(
        "room_not_checked",
        "a leader takes every command, however much is uncommitted or not applied",
        (instead(Intake, "_exceeded_limit", _never_refuse_commands),),
    ),
    Mutant(
        "waiting_not_counted",
        "commands that wait for their entry don't count among what a leader holds",
        (around(Intake, "_exceeded_limit", _ignore_queued_commands),),
    ),
)
