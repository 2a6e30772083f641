"""Virtual time: the event queue, the nodes' clocks, and one seeded random generator for each concern."""

from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import Any, Final

WALL_EPOCH_MS: Final = 1_700_000_000_000
"""The Unix time of the wall clocks when a run begins."""


class NodeClock:
    """A node's monotonic clock, with its own offset and rate."""

    def __init__(self, clock: Clock, base_ms: float = 0.0, rate: float = 1.0) -> None:
        self._clock = clock
        # Local milliseconds per virtual millisecond since `_rate_changed_ms`, when the clock read `_base_ms`.
        self.rate = rate
        self._rate_changed_ms = clock.now_ms
        self._base_ms = base_ms

    @property
    def now_ms(self) -> float:
        return self._base_ms + (self._clock.now_ms - self._rate_changed_ms) * self.rate

    def set_rate(self, rate: float) -> None:
        """Change the clock's rate from now on."""
        self._base_ms, self._rate_changed_ms, self.rate = self.now_ms, self._clock.now_ms, rate

    def at(self, shown_ms: float) -> float:
        """Return the virtual time at which this clock reads `shown_ms`, rounded up slightly."""
        return self._rate_changed_ms + (shown_ms - self._base_ms) / self.rate + 1e-6


def drawn_clock(clock: Clock, node: str, error: float) -> NodeClock:
    """Return a clock for `node` with a random offset and a rate within `error` of 1."""
    random = clock.random(f"clock {node}")
    return NodeClock(clock, 1e6 * random.random(), 1.0 + error * random.uniform(-1.0, 1.0))


class Clock:
    """A discrete-event scheduler. Each step advances virtual time to the next scheduled action."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        # The time of the current step. It never decreases.
        self.now_ms = 0.0
        # The number of steps so far. Unlike a time, it identifies a position in the run exactly.
        self.steps = 0
        # Heap of (time, sequence, action, arguments). Actions with equal times run in the order of scheduling.
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._schedule_count = 0

    def random(self, concern: str) -> Random:
        """Return a generator for one concern, so that a new draw in one place doesn't affect the others."""
        return Random(f"{self.seed}/{concern}")  # text seeds go through SHA-512, never through hash()

    def at(self, when_ms: float, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action(*arguments)` at `when_ms`, or now if that is past."""
        self._schedule_count += 1
        heappush(self._queue, (max(when_ms, self.now_ms), self._schedule_count, action, arguments))

    def after(self, delay_ms: float, action: Callable[..., None], *arguments: Any) -> None:
        """Call `action(*arguments)` in `delay_ms`."""
        self._schedule_count += 1
        heappush(self._queue, (self.now_ms + max(delay_ms, 0.0), self._schedule_count, action, arguments))

    @property
    def next_ms(self) -> float | None:
        """When the next step is due; None if nothing is scheduled."""
        return self._queue[0][0] if self._queue else None

    def step(self) -> bool:
        """Take the next step; False when there is none."""
        if not self._queue:
            return False
        self.now_ms, _, action, arguments = heappop(self._queue)
        self.steps += 1
        action(*arguments)
        return True

    def run_until(self, when_ms: float) -> None:
        """Take every step that is due up to and including `when_ms`."""
        queue = self._queue
        while queue and queue[0][0] <= when_ms:
            self.step()
        self.now_ms = max(self.now_ms, when_ms)
