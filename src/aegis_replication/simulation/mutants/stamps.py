"""Mutants of the handling of wall clock jumps."""

from aegis_replication._core.replica.stamps import StampClock, SteadyWallClock
from aegis_replication.events import ClockLeapt
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead

bugs = MutantGroup()


@bugs.instead(SteadyWallClock, "tick")
def leap_followed_at_once(clock: SteadyWallClock, now_ms: float, wall_ms: int) -> ClockLeapt | None:
    """Stamps follow the wall clock when it leaps, though it may be put right a moment later."""
    clock.ms = wall_ms
    return None


@bugs.instead(StampClock, "advance", also=instead(SteadyWallClock, "tick", leap_followed_at_once))
def time_stands_still(clock: StampClock, now_ms: float, least_ms: int) -> int:
    """Stamps that are ahead of the wall clock wait until it has caught up."""
    return least_ms
