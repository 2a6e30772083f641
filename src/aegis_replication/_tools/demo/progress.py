"""Progress reports as plain text."""

import asyncio
import sys
import time
from collections.abc import Callable

_PRINT_INTERVAL_SECONDS = 0.5
_POLL_SECONDS = 0.1


class Progress:
    """Prints a line to stderr for each tenth of a phase, at most twice a second. Phases are sequential."""

    def __init__(self, write: Callable[[str], None] | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self._write = write or (lambda line: print(line, file=sys.stderr, flush=True))
        self._clock = clock
        self._phase = ""
        self._total_steps = self._printed_tenths = self._done = 0
        self._start_s = self._last_print_time = 0.0

    def begin(self, what: str, total: int) -> None:
        """Start a phase of `total` steps (0 if unknown)."""
        self._phase, self._total_steps, self._printed_tenths, self._done = what, total, 0, 0
        self._start_s = self._last_print_time = self._clock()

    def update(self, done: int) -> None:
        """Set the number of completed steps. Call this about ten times a second, not for each step."""
        self._done = done
        tenths = 10 * done // self._total_steps if self._total_steps else 0
        if self._printed_tenths < tenths < 10 and self._clock() - self._last_print_time >= _PRINT_INTERVAL_SECONDS:
            self._printed_tenths, self._last_print_time = tenths, self._clock()
            self._write(f"{self._phase}: {done:,} of {self._total_steps:,} ({10 * tenths} %){self._rate_text(done)}")

    async def follow(self, done: Callable[[], int]) -> None:
        """Keep updating the number of completed steps from `done`, until cancelled."""
        while True:
            self.update(done())
            await asyncio.sleep(_POLL_SECONDS)

    def end(self) -> None:
        """End the current phase."""
        self._write(
            f"{self._phase}: {self._done:,} in {self._clock() - self._start_s:.1f} s{self._rate_text(self._done)}"
        )

    def say(self, line: str) -> None:
        """Print a message, also during a phase."""
        self._write(line)

    def _rate_text(self, done: int) -> str:
        seconds = self._clock() - self._start_s
        return f", {format_rate(done / seconds)}" if seconds > 0.05 else ""


def format_rate(per_second: float) -> str:
    """Format a rate, such as "62,000/s" or "0.4/s"."""
    return f"{per_second:,.0f}/s" if per_second >= 10 else f"{per_second:.1f}/s"
