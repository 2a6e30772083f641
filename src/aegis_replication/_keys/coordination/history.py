"""The bounded history of changes. It is replicated state, so trimming depends only on the log."""

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from math import inf
from operator import itemgetter
from typing import Any, Final, NamedTuple

from aegis_replication._keys.coordination.ancestry import Ancestry
from aegis_replication._keys.coordination.tables import HistoryRow, MemoryRowQueue, RowQueue, row_bytes
from aegis_replication._keys.coordination.trimmed import Trimmed
from aegis_replication._keys.store.sorted_keys import SortedKeys
from aegis_replication.state_machine.base import STEP_KEYS, Steps

_TUPLE_ROWS_MAX: Final = 16
"""A key with more rows keeps them in a deque. Tuples are smaller, and the garbage collector stops tracking them."""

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

    def absorb(self, other: KeyChanges) -> Steps:
        """Add the rows of other keys, in steps."""
        self._rows |= other._rows
        for key, row in other._last_removals.items():
            self._removed.add(key)
            self._last_removals[key] = row
            yield 1

    def newest_rows(self) -> Iterator[HistoryRow]:
        """Iterate over the newest row of each key."""
        return map(itemgetter(-1), self._rows.values())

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


class Knowledge(NamedTuple):
    """A replica's unreplicated record of the rows that have left a history with this id and floor."""

    id: int
    floor: int
    trimmed: Trimmed
    ancestry: Ancestry


class History:
    """All changes above the revision `floor`. Beyond either limit, the oldest revisions are trimmed whole."""

    def __init__(self, rows: RowQueue, id: int, floor: int, rows_max: int, bytes_max: int) -> None:
        self.rows, self.id, self.floor = rows, id, floor
        self.ancestry = Ancestry()
        self.by_key = KeyChanges()  # Invariant: it has exactly the rows of `rows`.
        self.rows_max, self.bytes_max = rows_max, bytes_max
        # After a merge, half of these rows and bytes are added to the limits. Each trimmed row is subtracted, so the
        # history shrinks back by one row for each new one.
        self.allowance_rows = self.allowance_bytes = 0
        self.count = self.size_bytes = 0
        self.appended_bytes = 0  # a running total that is not replicated
        self.trimmed = Trimmed(floor)  # not replicated either
        self.split_off: Knowledge | None = None  # for the new shard of the last split
        self._last_multi_row_revision = 0  # each later revision has only one row
        self._last_appended_revision = 0

    def append(self, row: HistoryRow) -> None:
        """Add a row. The caller trims when the revision is complete."""
        size = row_bytes(row)
        self.rows.append(row)
        self.by_key.add(row)
        self.count += 1
        self.size_bytes += size
        self.appended_bytes += size
        if row[1] or row[0] == self._last_appended_revision:
            self._last_multi_row_revision = row[0]
        self._last_appended_revision = row[0]

    def absorb(self, other: History, rows: Iterator[HistoryRow]) -> Steps:
        """Add the rows of a history of other keys, in steps. `rows` has those of both, in their new order."""
        self.rows = queue = MemoryRowQueue()
        while step := [*islice(rows, STEP_KEYS)]:
            queue.extend(step)
            yield STEP_KEYS
        yield from self.by_key.absorb(other.by_key)
        self.count, self.size_bytes = self.count + other.count, self.size_bytes + other.size_bytes

    def keep_beyond_limits(self, revision: int) -> None:
        """Trim none of the current rows, which end at `revision`, until later ones exceed the limits by themselves."""
        self.allowance_rows, self.allowance_bytes = 2 * self.count, 2 * self.size_bytes
        self._last_multi_row_revision = revision

    def append_revision(self, row: HistoryRow, size: int) -> bool:
        """Add a revision of one row of `size` bytes. This is a faster equivalent of `append` and `trim_step`."""
        self.rows.append(row)
        self.by_key.add(row)
        self.appended_bytes += size
        size_bytes = self.size_bytes + size
        if self.count < self.rows_max and size_bytes <= self.bytes_max:
            self.count, self.size_bytes = self.count + 1, size_bytes
            return False
        if self.allowance_rows or self.allowance_bytes:
            self.count, self.size_bytes = self.count + 1, size_bytes
            return self.trim_step()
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
            is_full = (
                self.count > self.rows_max + self.allowance_rows // 2
                or self.size_bytes > self.bytes_max + self.allowance_bytes // 2
            )
            row = self.rows.pop_oldest(inf if is_full else self.floor)
            if row is None:
                return False
            self.by_key.drop(row)
            self.trimmed.keep(row, self.rows_max, self.bytes_max)
            self.count -= 1
            self.size_bytes -= (size := row_bytes(row))
            if self.allowance_rows or self.allowance_bytes:
                self.allowance_rows = max(self.allowance_rows - 1, 0)
                self.allowance_bytes = max(self.allowance_bytes - size, 0)
            if row[0] > self.floor:
                self.floor = row[0]
        return True

    def trim(self) -> Steps:
        """Enforce the limits, in steps."""
        while self.trim_step():
            yield STEP_KEYS

    def shorten(self, rows_max: int, bytes_max: int) -> Steps:
        """Lose the oldest revisions until at most so many rows and bytes are left, in steps. Only a merge does that."""
        while row := self.rows.pop_oldest(inf if self.count > rows_max or self.size_bytes > bytes_max else self.floor):
            self.by_key.drop(row)
            self.trimmed.lose(row)
            self.count, self.size_bytes, self.floor = self.count - 1, self.size_bytes - row_bytes(row), row[0]
            if not self.count % STEP_KEYS:
                yield STEP_KEYS

    def compact(self, floor: int = 0) -> Steps:
        """Raise the floor to at least `floor`, trim, and keep no trimmed value. Return the floor afterwards."""
        self.floor = max(self.floor, floor)
        yield from self.trim()
        self.trimmed.discard_all_rows()
        return self.floor

    def extract_moved_rows(self, is_moved: Callable[[bytes], bool]) -> Steps:
        """Remove the rows of the keys that a split moves, in steps. Return them, and their share of the allowance."""
        self.split_off = Knowledge(self.id, self.floor, self.trimmed.split_off(is_moved), self.ancestry)
        moved: list[HistoryRow] = []
        kept: list[HistoryRow] = []
        while row := self.rows.pop_oldest(inf):
            self.by_key.drop(row)
            (moved if is_moved(row[2]) else kept).append(row)
            yield 1
        moved_bytes, self.count, self.size_bytes = self.size_bytes, 0, 0
        for row in kept:
            self.append(row)
            yield 1
        moved_bytes -= self.size_bytes
        # Each shard keeps at most the allowance that a merge would give its rows.
        allowance = min(self.allowance_rows, 2 * len(moved)), min(self.allowance_bytes, 2 * moved_bytes)
        self.allowance_rows = min(self.allowance_rows, 2 * self.count)
        self.allowance_bytes = min(self.allowance_bytes, 2 * self.size_bytes)
        return moved, allowance

    def knowledge(self) -> Knowledge:
        """Return a copy of what this replica knows about the rows that have left the history, without the rows."""
        self.trimmed.discard_all_rows()
        return Knowledge(self.id, self.floor, self.trimmed.split_off(lambda key: False), self.ancestry)

    def learn(self, known: Knowledge) -> None:
        """Adopt another replica's knowledge, unless this history has changed since."""
        if (known.id, known.floor) == (self.id, self.floor):
            self.trimmed, self.ancestry = known.trimmed, known.ancestry
