"""Histograms with fixed buckets: an observation costs one addition, and isn't kept."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Final

SHORT_BUCKETS_SECONDS: Final = (
    0.0001,
    0.00025,
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    10.0,
)
"""Bounds for times of a disk, a commit or an event loop."""

LONG_BUCKETS_SECONDS: Final = (0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0, 900.0)
"""Bounds for work in the background, such as snapshots."""


class Histogram:
    """Counts each observation under the first bound that it doesn't exceed, or above all of them."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: Sequence[float] = SHORT_BUCKETS_SECONDS) -> None:
        assert list(bounds) == sorted(set(bounds)), f"bounds must rise: {bounds}"
        self.bounds = tuple(bounds)
        # Observations under each bound and above the one before it; the last count is for those above all bounds.
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0  # the sum of all observations

    def observe(self, value: float) -> None:
        """Count one observation."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    @property
    def count(self) -> int:
        """The number of observations."""
        return sum(self.counts)

    def cumulative(self) -> Iterator[tuple[float, int]]:
        """Yield each bound, and infinity at last, with the number of observations that don't exceed it."""
        return zip((*self.bounds, float("inf")), accumulate(self.counts))
