"""Tests of the time at which a leader's lease clock asks for the next Tick."""

from aegis_replication._core.keys.lease_clock import LeaseClock


def test_tick_is_due_now_when_the_clock_has_reached_a_deadline():
    """A rounding error would put the Tick just after the present in every turn, and the node would spin."""
    now_ms = 60950.005013716866
    clock = LeaseClock(1, 5_000, now_ms, interval_ms=100.0, stall_ms_max=100.0)

    assert clock.tick_due_ms(5_000) == now_ms
