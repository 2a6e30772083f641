"""Mutants of the handling of wall clock jumps."""

from aegis_replication._core.replica.stamps import StampClock, SteadyWallClock
from aegis_replication.events import ClockLeapt
from aegis_replication.simulation.mutants.mutant import Mutant, instead


def _follow_wall_clock_jumps(clock: SteadyWallClock, now_ms: float, wall_ms: int) -> ClockLeapt | None:
    clock.ms = wall_ms
    return None


def _stall_stamps_when_ahead(clock: StampClock, now_ms: float, least_ms: int) -> int:
    return least_ms


STAMP_MUTANTS = (
    Mutant(
        "leap_followed_at_once",
        "stamps follow the wall clock when it leaps, though it may be put right a moment later",
        (instead(SteadyWallClock, "tick", _follow_wall_clock_jumps),),
    ),
    Mutant(
        "time_stands_still",
        "stamps that are ahead of the wall clock wait until it has caught up",
        (
            instead(StampClock, "advance", _stall_stamps_when_ahead),
            instead(SteadyWallClock, "tick", _follow_wall_clock_jumps),
        ),
    ),
)
