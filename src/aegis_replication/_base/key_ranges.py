"""A set of keys that is stored as ranges."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator


class KeyRanges:
    """A union of ranges [start, end). If `end` is None, a range has no upper bound."""

    def __init__(self) -> None:
        self._bounds: list[bytes] = []  # ascending, with starts at even positions; the last range may lack its end

    def __contains__(self, key: bytes) -> bool:
        return bisect_right(self._bounds, key) % 2 == 1

    def add(self, start: bytes, end: bytes | None) -> None:
        """Add a range, which must not be empty."""
        bounds = self._bounds
        first, after = bisect_left(bounds, start), len(bounds) if end is None else bisect_right(bounds, end)
        bounds[first:after] = ([] if first % 2 else [start]) + ([] if end is None or after % 2 else [end])

    def gaps(self, start: bytes, end: bytes | None) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the parts of a range that are not in the set, in order."""
        bounds = self._bounds
        position = bisect_right(bounds, start)
        while position < len(bounds) and (end is None or bounds[position] < end):
            if not position % 2:
                yield start, bounds[position]
            start, position = bounds[position], position + 1
        if not position % 2:
            yield start, end
