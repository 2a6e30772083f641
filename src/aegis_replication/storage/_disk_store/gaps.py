"""A set of key ranges that are known to be empty, so that scans need not step over the deleted keys in them."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import Final

GAPS_MAX: Final = 4096


class Gaps:
    """Disjoint ranges without keys. Beyond GAPS_MAX, all are forgotten, which costs only time."""

    def __init__(self) -> None:
        self.bounds: list[bytes] = []  # the start and the end of each gap, in ascending order

    def add(self, start: bytes, end: bytes) -> None:
        """Record that [start, end) is empty, and merge it with the gaps that it touches."""
        if start < end:
            low, high = bisect_left(self.bounds, start), bisect_right(self.bounds, end)
            self._replace(low, high, [start][low % 2 :] + [end][high % 2 :])

    def fill(self, keys: Iterable[bytes]) -> None:
        """Record that `keys` exist, by splitting the gaps that they are in."""
        bounds = self.bounds
        for key in keys:
            if (at := bisect_right(bounds, key)) % 2:
                parts = (bounds[at - 1], key), (key + b"\0", bounds[at])
                self._replace(at - 1, at + 1, [bound for part in parts if part[0] < part[1] for bound in part])

    def _replace(self, low: int, high: int, bounds: list[bytes]) -> None:
        """Replace a slice of the bounds."""
        self.bounds[low:high] = bounds
        if len(self.bounds) > 2 * GAPS_MAX:
            self.bounds.clear()

    def narrow_range(self, start: bytes, end: bytes | None) -> tuple[bytes, bytes | None]:
        """Return a range without the gaps at its two ends. Its start may then lie after its end."""
        if (low := bisect_right(self.bounds, start)) % 2:
            start = self.bounds[low]
        if end is not None and (high := bisect_left(self.bounds, end)) % 2:
            return start, self.bounds[high - 1]
        return start, end

    def ranges_outside_gaps(self, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the parts of [start, end) that are in no gap."""
        while True:
            start, narrowed_end = self.narrow_range(start, end)
            if not narrowed_end or start >= (end := narrowed_end):
                return
            low, high = bisect_right(self.bounds, start), bisect_left(self.bounds, end)
            if low == high:
                part = start, end
            else:
                part = (self.bounds[high - 1], end) if reverse else (start, self.bounds[low])
            yield part
            start, end = (start, part[0]) if reverse else (part[1], end)
