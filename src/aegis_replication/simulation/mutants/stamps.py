"""Mutants of the handling of wall clock jumps."""

from aegis_replication._core.replica.stamps import StampClock, SteadyWallClock
from aegis_replication.events import ClockLeapt
from aegis_replication.simulation.mutants.mutant import Mutant, instead


def _believe_the_wall_clock(clock: SteadyWallClock, now_ms: float, wall_ms: int) -> ClockLeapt | None:
    clock.ms = wall_ms
    return None


def _wait_for_the_wall_clock(clock: StampClock, now_ms: float, least_ms: int) -> int:
    return least_ms


STAMPS = (
    Mutant(
        "leap_followed_at_once",
        "stamps follow the wall clock when it leaps, though it may be put right a moment later",
        (instead(SteadyWallClock, "tick", _believe_the_wall_clock),),
    ),
    Mutant(
        "time_stands_still",
        "stamps that are ahead of the wall clock wait until it has caught up",
        (
            instead(StampClock, "advance", _wait_for_the_wall_clock),
            instead(SteadyWallClock, "tick", _believe_the_wall_clock),
        ),
    ),
)
