"""The bounded history of changes. It is replicated state, so trimming depends only on the log."""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Any, Final, NamedTuple

from aegis_replication.state_machine._coordination.tables import HistoryRow, RowQueue, row_bytes
from aegis_replication.state_machine._coordination.trimmed import Trimmed
from aegis_replication.state_machine.base import STEP_KEYS, Steps
from aegis_replication.state_machine.coordination import Origin
from aegis_replication.state_machine.message import Span, intersection
from aegis_replication.state_machine.sorted_keys import SortedKeys

_TUPLE_ROWS_MAX: Final = 16
"""A key with more rows keeps them in a deque. Tuples are smaller, and the garbage collector stops tracking them."""
ORIGINS_MAX: Final = 64
"""How many earlier histories a cursor may be from. Replicated state depends on it: never change it."""

_SMALL_PUT_BYTES: Final = 4_096
"""A row that a put up to this size displaces has reached the history's normal age, and isn't kept."""


class KeyChanges:
    """The rows of each key in the history, oldest first, and the keys that those rows have removed.

    This index is derived from the rows, so it is neither replicated nor stored.
    Only removed keys are kept in order, because the store lists all others. A put therefore costs one dict update.
    """

    def __init__(self) -> None:
        self._rows: dict[bytes, Any] = {}
        # Invariant: both have the same keys.
        self._last_removals: dict[bytes, HistoryRow] = {}
        self._removed = SortedKeys()

    def add(self, row: HistoryRow) -> None:
        """Add the newest row."""
        key, by_key = row[2], self._rows
        if key not in by_key:
            by_key[key] = (row,)
        elif type(rows := by_key[key]) is deque:
            rows.append(row)
        else:
            by_key[key] = (*rows, row) if len(rows) < _TUPLE_ROWS_MAX else deque((*rows, row))
        if row[4] is None:
            if key not in self._last_removals:
                self._removed.add(key)
            self._last_removals[key] = row

    def drop(self, row: HistoryRow) -> None:
        """Remove the oldest row."""
        key, by_key = row[2], self._rows
        rows = by_key[key]
        if rows[-1] is row:
            del by_key[key]
        elif type(rows) is deque:
            rows.popleft()
        else:
            by_key[key] = rows[1:]
        if row[4] is None and self._last_removals[key] is row:
            del self._last_removals[key]
            self._removed.remove(key)

    def first_after(self, key: bytes, revision: int) -> HistoryRow | None:
        """Return the first row of `key` above `revision`, or None if the key hasn't changed since."""
        rows = self._rows.get(key)
        if rows is None or rows[-1][0] <= revision:
            return None
        row: HistoryRow = rows[bisect_left(rows, (revision + 1,))]
        return row

    def count_removed(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys of `removed`, in logarithmic time."""
        keys = self._removed
        return max(int((len(keys) if end is None else keys.bisect_left(end)) - keys.bisect_left(start)), 0)

    def removed(self, start: bytes, end: bytes | None, *, reverse: bool) -> Iterator[bytes]:
        """Iterate over the keys of [start, end) that any row has removed. They may exist again."""
        keys: Iterator[bytes] = self._removed.irange(start, end, (True, False), reverse)
        return keys


class _Gap(NamedTuple):
    """The rows that a merge has dropped from a donor's history, which continued an origin."""

    trimmed: Trimmed
    offset: int = 0  # of the origin in that history
    floor: int = 0  # of the origin, before the merge


class History:
    """All changes above the revision `floor`. Beyond either limit, the oldest revisions are trimmed whole."""

    def __init__(self, rows: RowQueue, id: int, floor: int, rows_max: int, bytes_max: int) -> None:
        self.rows, self.id, self.floor = rows, id, floor
        self.origins: tuple[Origin, ...] = ()  # the newest first
        self._gaps: dict[Origin, tuple[_Gap, ...]] = {}  # not replicated
        self.by_key = KeyChanges()  # Invariant: it has exactly the rows of `rows`.
        self.rows_max, self.bytes_max = rows_max, bytes_max
        self.count = self.size_bytes = 0
        self.appended_bytes = 0  # a running total that is not replicated
        self.trimmed = Trimmed(floor)  # not replicated either
        self.split_off: tuple[int, Trimmed] | None = None  # the floor at the last split, and the new shard's part
        self._last_multi_row_revision = 0  # each later revision has only one row

    def append(self, row: HistoryRow) -> None:
        """Add a row. The caller trims when the revision is complete."""
        size = row_bytes(row)
        self.rows.append(row)
        self.by_key.add(row)
        self.count += 1
        self.size_bytes += size
        self.appended_bytes += size
        if row[1]:
            self._last_multi_row_revision = row[0]

    def append_revision(self, row: HistoryRow, size: int) -> bool:
        """Add a revision of one row of `size` bytes. This is a faster equivalent of `append` and `trim_step`."""
        self.rows.append(row)
        self.by_key.add(row)
        self.appended_bytes += size
        size_bytes = self.size_bytes + size
        if self.count < self.rows_max and size_bytes <= self.bytes_max:
            self.count, self.size_bytes = self.count + 1, size_bytes
            return False
        oldest = self.rows.pop_oldest(inf)
        assert oldest is not None, "the history is empty after an append"
        self.by_key.drop(oldest)
        if size <= _SMALL_PUT_BYTES:
            self.trimmed.lose(oldest)
        else:
            self.trimmed.keep(oldest, self.rows_max, self.bytes_max)
        self.floor = oldest[0]
        self.size_bytes = size_bytes = size_bytes - row_bytes(oldest)
        return (size_bytes > self.bytes_max or oldest[0] <= self._last_multi_row_revision) and self.trim_step()

    def trim_step(self) -> bool:
        """Remove up to STEP_KEYS rows that exceed a limit or aren't above the floor. Return whether more may remain."""
        for _ in range(STEP_KEYS):
            is_full = self.count > self.rows_max or self.size_bytes > self.bytes_max
            row = self.rows.pop_oldest(inf if is_full else self.floor)
            if row is None:
                return False
            self.by_key.drop(row)
            self.trimmed.keep(row, self.rows_max, self.bytes_max)
            self.count -= 1
            self.size_bytes -= row_bytes(row)
            if row[0] > self.floor:
                self.floor = row[0]
        return True

    def trim(self) -> Steps:
        """Enforce the limits, in steps."""
        while self.trim_step():
            yield STEP_KEYS

    def compact(self, floor: int = 0) -> Steps:
        """Raise the floor to at least `floor`, trim, and keep no trimmed value. Return the floor afterwards."""
        self.floor = max(self.floor, floor)
        yield from self.trim()
        self.trimmed.discard_all_rows()
        return self.floor

    def extract_moved_rows(self, is_moved: Callable[[bytes], bool]) -> Steps:
        """Remove and return the rows of the keys that a split moves, in steps."""
        self.split_off = self.floor, self.trimmed.split_off(is_moved)
        moved: list[HistoryRow] = []
        kept: list[HistoryRow] = []
        while row := self.rows.pop_oldest(inf):
            self.by_key.drop(row)
            (moved if is_moved(row[2]) else kept).append(row)
            yield 1
        self.count = self.size_bytes = 0
        for row in kept:
            self.append(row)
            yield 1
        return moved

    def take_over(
        self, id: int, revision: int, donor: "History | None", donor_revision: int, boundary: bytes, *, is_left: bool
    ) -> Steps:
        """Append the newest rows of a merged neighbour in steps, and take a new `id`. Return the new revision.

        `donor` is consumed; None if it wasn't tracked. With `is_left`, its tokens are those below `boundary`.
        """
        left, right = (b"", boundary), (boundary, None)
        origins, offset = self._as_origins(right if is_left else left, 0, revision, 0), 0
        if donor is not None:
            donor.rows_max, donor.bytes_max = self.rows_max // 2, self.bytes_max // 2  # so that own rows survive
            yield from donor.trim()
            offset = max(revision - donor.floor, 0)
            donor.trimmed.discard_all_rows()
            origins |= donor._as_origins(left if is_left else right, donor.floor, donor_revision, offset)
            for row in donor.rows.since(0):
                self.append((row[0] + offset, *row[1:]))
                yield 1
        self.id, self.origins = id, tuple(sorted(origins, key=lambda each: each.age)[:ORIGINS_MAX])
        self._gaps = {origin: origins[origin] for origin in self.origins}
        yield from self.trim()
        return max(revision, donor_revision + offset)

    def unchanged_since(self, origin: Origin, start: bytes, end: bytes | None) -> int:
        """Return a revision of `origin` after which [start, end) has no change up to the origin's floor."""
        lost = [(gap.trimmed.last_lost(start, end) - gap.offset, gap.floor) for gap in self._gaps_of(origin)]
        return max((revision for revision, floor in lost if revision > floor), default=0)

    def _gaps_of(self, origin: Origin) -> tuple[_Gap, ...]:
        """Return the gaps below the floor of `origin`. A replica that hasn't applied the merge knows only the floor."""
        return self._gaps.get(origin, (_Gap(Trimmed(origin.floor)),))

    def _as_origins(self, tokens: Span, floor: int, last: int, offset: int) -> dict[Origin, tuple[_Gap, ...]]:
        """Return this history and its origins, for a merge that keeps the revisions of `tokens` from `floor` on."""
        return {
            Origin(span, old.id, max(old.floor, floor - old.offset), old.last, old.offset + offset, old.age + 1): (
                self._gaps_of(old) + ((_Gap(self.trimmed, old.offset, old.floor),) if floor else ())
            )
            for old in (Origin(tokens, self.id, 0, last), *self.origins)
            if (span := intersection(tokens, old.tokens))
        }

    def learn_from(self, twin: "History") -> None:
        """Copy what another replica of this history knows about the rows that have left it."""
        if (twin.id, twin.floor, twin.count) == (self.id, self.floor, self.count):
            twin.trimmed.discard_all_rows()
            self.trimmed, self._gaps = twin.trimmed.split_off(lambda key: False), twin._gaps
