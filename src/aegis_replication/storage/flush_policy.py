"""The policy that chooses between inline and background flushes, based on flush latency."""

from collections import deque
from typing import Final, Literal, TypeAlias

from aegis_replication._base.histogram import Histogram

FlushMode: TypeAlias = Literal["inline", "aside"]

LIMIT_MS: Final = 10.0
"""If 99 of 100 flushes are shorter, they delay no heartbeat, and a helper would only make each write slower."""

RETURN_LIMIT_MS: Final = 2.0
"""A disk that has been slow must finish 99 of 100 flushes in this time before they are done inline again."""

TYPICAL_LIMIT_MS: Final = 1.0
"""A disk whose flushes consistently take longer is probably remote, and will have spikes that outlast a heartbeat."""

_SLOW_STREAK_LENGTH: Final = 32  # consecutive flushes over TYPICAL_LIMIT_MS that count as consistent
_WINDOW_FLUSHES: Final = 1024  # the last flushes, from which the 99th percentile is taken
_PERCENTILE_SAMPLES_MIN: Final = 1000  # flushes that the window must hold before the 99th percentile counts
_COOLDOWN_FLUSHES: Final = 1024  # background flushes before the first return to inline; doubles with each return
_COOLDOWN_FLUSHES_MAX: Final = 65_536


class FlushPolicy:
    """Decides from the length of each flush how the next one is done. It has no clock, and flushes nothing itself."""

    def __init__(self, *, stall_ms: float = 150.0, can_change: bool = True) -> None:
        # One inline flush that takes longer than this changes the mode at once.
        self.stall_ms = stall_ms
        # False if this system can't have a helper, or after `keep_aside`.
        self.can_change = can_change
        # How flushes should be done. `effective_mode` says how they are done now.
        self.mode: FlushMode = "inline"
        # Whether a helper has answered and can be used.
        self.has_helper = False
        # How many flushes there were.
        self.count = 0
        # How long they took, in seconds.
        self.durations = Histogram()
        # How long the last flushes took, in milliseconds, and how many of them exceeded the current mode's limit.
        self._recent_durations: deque[float] = deque()
        self._limit_ms = LIMIT_MS
        self._over = 0
        self._slow_streak = 0
        # Flushes since the mode changed last, and how many of them a return to inline needs.
        self._since_change = 0
        self._cooldown_flushes = _COOLDOWN_FLUSHES

    def record(self, elapsed_ms: float) -> str | None:
        """Note how long a flush took. If that changes the mode, returns a message; None otherwise."""
        window = self._recent_durations
        self.count += 1
        self.durations.observe(elapsed_ms / 1000.0)
        self._since_change += 1
        window.append(elapsed_ms)
        if elapsed_ms > self._limit_ms:
            self._over += 1
        if self._since_change > _WINDOW_FLUSHES and window.popleft() > self._limit_ms:
            self._over -= 1
        self._slow_streak = self._slow_streak + 1 if elapsed_ms > TYPICAL_LIMIT_MS else 0
        if not self.can_change:
            return None
        if self.mode == "inline":
            if elapsed_ms > self.stall_ms:
                return self._change("aside", f"a flush took {elapsed_ms:.0f} ms, the limit is {self.stall_ms:.0f} ms")
            if self._slow_streak >= _SLOW_STREAK_LENGTH:
                return self._change(
                    "aside", f"{_SLOW_STREAK_LENGTH} flushes in a row took over {TYPICAL_LIMIT_MS:.0f} ms"
                )
            if self._over and len(window) >= _PERCENTILE_SAMPLES_MIN and self._over * 100 > len(window):
                return self._change("aside", f"more than 1 in 100 flushes took over {LIMIT_MS:.0f} ms")
        elif self._since_change >= self._cooldown_flushes and self._over * 100 <= len(window) and not self._slow_streak:
            self._cooldown_flushes = min(2 * self._cooldown_flushes, _COOLDOWN_FLUSHES_MAX)
            return self._change("inline", f"99 in 100 flushes took less than {RETURN_LIMIT_MS:.0f} ms")
        return None

    def keep_aside(self) -> None:
        """Flush in the background from now on, however fast the disk is, if this system can have a helper."""
        if self.can_change:
            self.mode, self.can_change = "aside", False

    def _change(self, mode: FlushMode, why: str) -> str:
        """Change the mode, begin a new window, and return the message."""
        self.mode = mode
        self._limit_ms = LIMIT_MS if mode == "inline" else RETURN_LIMIT_MS
        self._recent_durations.clear()
        self._over = self._since_change = 0
        if mode == "aside":
            return f"the disk is slow ({why}): a helper process flushes the log from now on"
        return f"the disk is fast again ({why}): the node flushes the log itself from now on"

    @property
    def effective_mode(self) -> FlushMode:
        """How flushes are done now. That is inline as long as there is no helper, whatever `mode` says."""
        return self.mode if self.has_helper else "inline"

    def percentiles_ms(self) -> tuple[float, float]:
        """Return the median and the 99th percentile of the last flushes; zeros if there was none."""
        if not self._recent_durations:
            return 0.0, 0.0
        ordered = sorted(self._recent_durations)
        return ordered[len(ordered) // 2], ordered[min(len(ordered) * 99 // 100, len(ordered) - 1)]
