"""Mutants of a leader's intake of commands: its backpressure, and its timestamps when the wall clock jumps."""

from typing import Any

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.replica.intake import Intake
from aegis_replication._core.replica.stamps import StampClock, SteadyWallClock
from aegis_replication.events import ClockLeapt
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead, replaced

bugs = MutantGroup()


@bugs.instead(Intake, "_exceeded_limit")
def room_not_checked(intake: Intake, size_bytes: int, applied: LogIndex) -> str:
    """A leader takes every command, however much is uncommitted or not applied."""
    return ""


@bugs.around(Intake, "_exceeded_limit")
def waiting_not_counted(shortage: Any, intake: Intake, size_bytes: int, applied: LogIndex) -> str:
    """Commands that wait for their entry don't count among what a leader holds."""
    with replaced(intake, "size_bytes", 0):
        return str(shortage(intake, size_bytes, applied))


@bugs.instead(Intake, "withdraw")
def withdrawn_command_logged(intake: Intake, is_withdrawn: Any) -> list[Any]:
    """A leader refuses a withdrawn command, but keeps it for the log."""
    return [caller for command, caller in zip(intake.commands, intake.callers) if is_withdrawn(command, caller)]


@bugs.instead(SteadyWallClock, "tick")
def leap_followed_at_once(clock: SteadyWallClock, now_ms: float, wall_ms: int) -> ClockLeapt | None:
    """Stamps follow the wall clock when it leaps, though it may be put right a moment later."""
    clock.ms = wall_ms
    return None


@bugs.instead(StampClock, "advance", also=instead(SteadyWallClock, "tick", leap_followed_at_once))
def time_stands_still(clock: StampClock, now_ms: float, least_ms: int) -> int:
    """Stamps that are ahead of the wall clock wait until it has caught up."""
    return least_ms
