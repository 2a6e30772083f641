"""One replica's record of the rows that have left its history, so that watches of other keys can continue.

None of this is replicated or stored. It affects only the answers to queries, never the result of a command.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Final, TypeAlias

from aegis_replication._keys.coordination.tables import HistoryRow, row_bytes

UNSUMMARIZED_KEYS_MAX: Final = 4_096
SUMMARY_RANGES_MAX: Final = 1_024
"""How many keys of lost rows are collected before they are summarized, and in how many ranges."""

_KEPT_LIMIT_DIVISOR: Final = 8
"""A replica keeps trimmed rows up to the history's limits divided by this number."""

WATCHED_RANGES_MAX: Final = 10_000
_WATCHED_BYTES_MAX: Final = 1_024  # of the bounds of one range
_RANGES_PER_MERGE: Final = 16  # how many neighboring ranges are merged into one
_EXAMINED_KEYS_MAX: Final = 256  # keys for each watched range in one summary

_Span: TypeAlias = tuple[bytes, bytes | None]
_Range: TypeAlias = tuple[bytes, bytes, int]  # the first and the last key, and the newest revision


class Trimmed:
    """The trimmed rows above the revision `horizon`. Each is either kept in `rows`, or lost.

    A lost row leaves its key and revision in a summary of bounded size. The summary may overstate what a range has
    lost, but never understates it.
    """

    def __init__(self, horizon: int, watched_by: Iterable[Trimmed] = ()) -> None:
        self.horizon_revision = self._newest = horizon  # `_newest` is the highest summarized revision
        self.rows: list[HistoryRow] = []  # in the order of the history
        self._size_bytes = 0
        self._dropped_revision = 0  # dropped by `_shrink_to_limits`, while more of its rows may follow
        self._keys: dict[bytes, int] = {}  # not summarized yet, each with its newest lost revision
        self._ranges: list[_Range] = []  # they may overlap; the newest comes first
        self._watched: dict[_Span, int] = {}  # no later revision was summarized in the range; least recently used first
        for other in watched_by:
            for span in other._watched:
                self.watch(*span)

    def has_lost(self, start: bytes, end: bytes | None, revision: int) -> bool:
        """Return whether a row of [start, end) above `revision` may be lost."""
        if revision < self.horizon_revision:
            return True
        self._summarize()
        if self._watched.get((start, end), self._newest) <= revision:
            return False
        for first, last, newest in self._ranges:
            if newest <= revision:
                break
            if start <= last and (end is None or first < end):
                return True
        return False

    def last_lost(self, start: bytes, end: bytes | None) -> int:
        """Return the lowest revision for which `has_lost` is false."""
        self._summarize()
        lost = (newest for first, last, newest in self._ranges if start <= last and (end is None or first < end))
        return max(self.horizon_revision, min(self._watched.get((start, end), self._newest), next(lost, 0)))

    def since(self, revision: int, position: int = 0) -> list[HistoryRow]:
        """Return the kept rows from a revision and position on."""
        return self.rows[bisect_left(self.rows, (revision, position)) :]

    def watch(self, start: bytes, end: bytes | None) -> None:
        """Account for [start, end) separately from now on, so that lost keys on both sides don't implicate it."""
        if len(start) + len(end or b"") <= _WATCHED_BYTES_MAX:
            watched = self._watched
            watched[start, end] = watched.pop((start, end), self._newest)
            if len(watched) > WATCHED_RANGES_MAX:
                del watched[next(iter(watched))]

    def keep(self, row: HistoryRow, rows_max: int, bytes_max: int) -> None:
        """Keep a row for the watches that haven't read it yet, within a share of the history's limits."""
        if row[0] == self._dropped_revision:
            self.lose(row)
            return
        self.rows.append(row)
        self._size_bytes += row_bytes(row)
        if len(self.rows) * _KEPT_LIMIT_DIVISOR > rows_max or self._size_bytes * _KEPT_LIMIT_DIVISOR > bytes_max:
            self._shrink_to_limits(rows_max / _KEPT_LIMIT_DIVISOR / 2, bytes_max / _KEPT_LIMIT_DIVISOR / 2)

    def lose(self, row: HistoryRow) -> None:
        """Remember only the key and the revision of a row."""
        keys, key = self._keys, row[2]
        if key not in keys or keys[key] < row[0]:
            keys[key] = row[0]
            if len(keys) >= UNSUMMARIZED_KEYS_MAX:
                self._summarize()

    def discard_all_rows(self) -> None:
        """Lose all kept rows."""
        for row in self.rows:
            self.lose(row)
        self.rows, self._size_bytes = [], 0

    def split_off(self, is_moved: Callable[[bytes], bool]) -> Trimmed:
        """Remove the kept rows of the keys that a split moves, and return them with a copy of the summary."""
        self._summarize()
        other, rows, self.rows = Trimmed(self.horizon_revision), self.rows, []
        other._newest, other._ranges, other._watched = self._newest, self._ranges.copy(), self._watched.copy()
        for row in rows:
            (other if is_moved(row[2]) else self).rows.append(row)
        other._size_bytes = sum(map(row_bytes, other.rows))
        self._size_bytes -= other._size_bytes
        return other

    def union(self, other: Trimmed, *, above: int = 0) -> Trimmed:
        """Return a summary of what either has lost. Up to the revision `above`, `other` has lost nothing more."""
        self._summarize()
        other._summarize()
        horizon = other.horizon_revision if other.horizon_revision > above else 0
        both = Trimmed(max(self.horizon_revision, horizon), watched_by=(self, other))
        both._newest = max(self._newest, other._newest)
        for span in both._watched:
            theirs = other._watched.get(span, other._newest)
            both._watched[span] = max(self._watched.get(span, self._newest), theirs if theirs > above else 0)
        both._set_ranges([*dict.fromkeys(self._ranges + other._ranges)])
        return both

    def _shrink_to_limits(self, rows_max: float, bytes_max: float) -> None:
        """Lose whole revisions until the kept rows are within the limits: large ones first, then the oldest."""
        counts, sizes = Counter(map(itemgetter(0), self.rows)), Counter[int]()
        for row in self.rows:
            sizes[row[0]] += row_bytes(row)
        large = {each: int(16 * max(counts[each] / rows_max, size / bytes_max)) for each, size in sizes.items()}
        count, lost = len(self.rows), set()
        for revision in sorted(large, key=large.__getitem__, reverse=True):
            if count <= rows_max and self._size_bytes <= bytes_max:
                break
            lost.add(revision)
            count, self._size_bytes = count - counts[revision], self._size_bytes - sizes[revision]
        rows, self.rows, self._dropped_revision = self.rows, [row for row in self.rows if row[0] not in lost], max(lost)
        for row in rows:
            if row[0] in lost:
                self.lose(row)

    def _summarize(self) -> None:
        """Move the collected keys into the watched ranges and the summary."""
        if not self._keys:
            return
        keys = sorted(self._keys)
        revisions = [*map(self._keys.__getitem__, keys)]
        self._keys, self._newest = {}, max(self._newest, *revisions)
        for (start, end), known in self._watched.items():
            first = bisect_left(keys, start)
            if first < (after := len(keys) if end is None else bisect_left(keys, end)):
                is_few = after - first <= _EXAMINED_KEYS_MAX
                self._watched[start, end] = max(known, *revisions[first:after]) if is_few else self._newest
        self._set_ranges([*self._ranges, *zip(keys, keys, revisions, strict=True)])

    def _set_ranges(self, ranges: list[_Range]) -> None:
        """Replace the summary, coarsened to its limit."""
        while len(ranges) > SUMMARY_RANGES_MAX:
            ranges = _merge_closest_ranges(ranges)
        self._ranges = sorted(ranges, key=itemgetter(2), reverse=True)


def has_key_in(keys: list[bytes], start: bytes, end: bytes | None) -> bool:
    """Return whether any of the sorted `keys` is in [start, end)."""
    first = bisect_left(keys, start)
    return first < len(keys) and (end is None or keys[first] < end)


def _merge_closest_ranges(ranges: list[_Range]) -> list[_Range]:
    """Divide `ranges` into runs of neighbors, and merge the half of the runs that have the longest common prefixes."""
    ranges.sort(key=itemgetter(0))
    runs = [ranges[first : first + _RANGES_PER_MERGE] for first in range(0, len(ranges), _RANGES_PER_MERGE)]
    merged = [((run[0][0], max(map(itemgetter(1), run)), max(map(itemgetter(2), run))), run) for run in runs]
    merged.sort(key=lambda each: _common_prefix_length(*each[0][:2]))
    half = len(merged) // 2
    return [each for _, run in merged[:half] for each in run] + [whole for whole, _ in merged[half:]]


def _common_prefix_length(first: bytes, last: bytes) -> int:
    """Return the length of the common prefix of two keys."""
    length = min(len(first), len(last))
    return length - ((int.from_bytes(first[:length]) ^ int.from_bytes(last[:length])).bit_length() + 7) // 8
