"""The lease clock of one leader. It may run slower than real time, but never faster."""

from typing import Final

TICK_INTERVAL_MS_MAX: Final = 1_000.0
"""The longest time between two Ticks while leases exist. An election loses at most this much of the lease clock."""


class LeaseClock:
    """Continues the replicated lease clock by the monotonic clock, for one term.

    The interval between Ticks doubles from `interval_ms`, so that even a short term advances the replicated clock.
    """

    def __init__(self, term: int, start_ms: float, now_ms: float, *, interval_ms: float, stall_ms_max: float) -> None:
        self.term, self.ms = term, float(start_ms)
        self.is_running = True
        self.ticked_at_ms = self._at_ms = now_ms
        self._interval_ms, self._stall_ms_max = interval_ms, stall_ms_max

    def advance(self, now_ms: float, *, takes_renewals: bool, is_sole: bool = False) -> None:
        """Count the time since the last call if the leader could take renewals. A stall counts only in part.

        A sole node counts all time, so that it can calculate the clock's value after a restart.
        """
        if is_sole:
            self.ms += now_ms - self._at_ms
        elif self.is_running and takes_renewals:
            self.ms += min(now_ms - self._at_ms, self._stall_ms_max)
        self._at_ms, self.is_running = now_ms, takes_renewals

    def on_tick(self) -> None:
        """Record that a Tick with the current reading was queued."""
        self.ticked_at_ms = self._at_ms
        self._interval_ms = min(2 * self._interval_ms, TICK_INTERVAL_MS_MAX)

    def tick_due_ms(self, deadline_ms: int) -> float:
        """Return the monotonic time of the next Tick, given the earliest deadline of any lease."""
        return min(self.ticked_at_ms + self._interval_ms, self._at_ms + (deadline_ms - int(self.ms)))
