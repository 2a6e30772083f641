"""Entry timestamps. They are a state machine's only clock, so they must advance even if the wall clock jumps."""

from typing import Final

from aegis_replication.events import ClockLeapt

LEAP_MS: Final = 1_000.0
"""A change this large in the offset between the wall clock and the monotonic clock counts as a clock jump."""

LEAP_CONFIRM_MS: Final = 60_000.0
"""A wall clock jump that persists this long is treated as a correction, and timestamps follow it."""

SLEW_RATE: Final = 0.9
"""The rate, relative to real time, at which timestamps advance while they are ahead of the wall clock."""


class SteadyWallClock:
    """A node's wall clock, with brief jumps filtered out, such as those caused by a faulty time server."""

    def __init__(self) -> None:
        # The time in ms since 1970.
        self.ms = 0
        # How far the wall clock is ahead of the monotonic one, without leaps; None before the first look.
        self._offset_ms: float | None = None
        # The same since the wall clock leapt, and when that was seen; None while there is no leap.
        self._leapt_offset_ms = 0.0
        self._leapt_at_ms: float | None = None
        # When a leap was reported last.
        self._reported_ms = -LEAP_CONFIRM_MS

    def tick(self, now_ms: float, wall_ms: int) -> ClockLeapt | None:
        """Update `ms` from both clocks. Return an event for operators if the wall clock has jumped."""
        offset_ms, steady_offset_ms = wall_ms - now_ms, self._offset_ms
        if steady_offset_ms is None or -LEAP_MS < offset_ms - steady_offset_ms < LEAP_MS:
            self.ms, self._offset_ms, self._leapt_at_ms = wall_ms, offset_ms, None
            return None
        if self._leapt_at_ms is None or abs(offset_ms - self._leapt_offset_ms) >= LEAP_MS:
            self._leapt_at_ms = now_ms
        self._leapt_offset_ms = offset_ms
        is_followed = now_ms - self._leapt_at_ms >= LEAP_CONFIRM_MS
        if is_followed:
            self._offset_ms, self._leapt_at_ms = offset_ms, None
        self.ms = int(now_ms + (offset_ms if is_followed else steady_offset_ms))
        if not is_followed and now_ms - self._reported_ms < LEAP_CONFIRM_MS:
            return None
        self._reported_ms = now_ms
        return ClockLeapt(round(offset_ms - steady_offset_ms), is_followed)


class StampClock:
    """The clock for the timestamps of one group's entries. A new leader continues from its predecessors' timestamps."""

    def __init__(self, stamp: int, now_ms: float) -> None:
        # The time that stamps have reached, and the monotonic time at which they reached it.
        self._ms, self._at_ms = float(stamp >> 16), now_ms

    def advance(self, now_ms: float, least_ms: int) -> int:
        """Return the time for a stamp: at least `least_ms`, and later than at the last call if time has passed."""
        slowed_ms = self._ms + SLEW_RATE * (now_ms - self._at_ms)
        self._ms, self._at_ms = least_ms if least_ms > slowed_ms else slowed_ms, now_ms
        return int(self._ms)
