"""Sets of integers stored as runs: sorted, disjoint, non-adjacent, inclusive ranges (first, last)."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import TypeAlias

Runs: TypeAlias = list[tuple[int, int]]


def normalised(runs: Iterable[tuple[int, int]]) -> Runs:
    """Sort ranges and coalesce those that overlap or are adjacent."""
    result: Runs = []
    for first, last in sorted(runs):
        if result and first <= result[-1][1] + 1:
            if last > result[-1][1]:
                result[-1] = (result[-1][0], last)
        else:
            result.append((first, last))
    return result


def contains(runs: Runs, count: int) -> bool:
    """Return whether a run contains `count`."""
    at = bisect_right(runs, (count, 2**64)) - 1
    return at >= 0 and count <= runs[at][1]


def covers(runs: Runs, first: int, last: int) -> bool:
    """Return whether a run contains all integers from `first` to `last`."""
    at = bisect_left(runs, (first + 1, 0)) - 1
    return at >= 0 and last <= runs[at][1]


def add(runs: Runs, first: int, last: int) -> None:
    """Add the integers from `first` to `last` in place."""
    start, after = bisect_left(runs, (first, 0)), bisect_left(runs, (last + 2, 0))
    if start and runs[start - 1][1] + 1 >= first:
        start -= 1
    if start < after:
        first, last = min(first, runs[start][0]), max(last, runs[after - 1][1])
    runs[start:after] = [(first, last)]


def intersection(one: Runs, other: Runs) -> Runs:
    """Return the runs of the integers in both sets."""
    result: Runs = []
    i = j = 0
    while i < len(one) and j < len(other):
        first, last = max(one[i][0], other[j][0]), min(one[i][1], other[j][1])
        if first <= last:
            result.append((first, last))
        if one[i][1] < other[j][1]:
            i += 1
        else:
            j += 1
    return result


def difference(one: Runs, other: Runs) -> Runs:
    """Return the runs of the integers in `one` but not in `other`."""
    result: Runs = []
    j = 0
    for first, last in one:
        while j < len(other) and other[j][1] < first:
            j += 1
        at, k = first, j
        while k < len(other) and other[k][0] <= last:
            if other[k][0] > at:
                result.append((at, other[k][0] - 1))
            at = max(at, other[k][1] + 1)
            k += 1
        if at <= last:
            result.append((at, last))
    return result
