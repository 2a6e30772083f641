"""The bounded history of changes. It is replicated state, so trimming depends only on the log."""

from collections.abc import Callable
from math import inf
from typing import Final

from aegis_replication.state_machine._coordination.key_changes import KeyChanges
from aegis_replication.state_machine._coordination.tables import HistoryRow, RowQueue, row_bytes
from aegis_replication.state_machine._coordination.trimmed import Trimmed
from aegis_replication.state_machine.base import STEP_KEYS, Steps

_SMALL_PUT_BYTES: Final = 4_096
"""A row that a put up to this size displaces has reached the history's normal age, and isn't kept."""


class History:
    """All changes above the revision `floor`. Beyond either limit, the oldest revisions are trimmed whole."""

    def __init__(self, rows: RowQueue, id: int, floor: int, rows_max: int, bytes_max: int) -> None:
        self.rows, self.id, self.floor = rows, id, floor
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
