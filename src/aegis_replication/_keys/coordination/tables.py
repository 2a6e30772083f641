"""The interfaces of the tracked tables that grow with the data, and their implementations in memory."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from typing import Any, Final, Protocol, TypeAlias

import msgspec
from sortedcontainers import SortedList  # type: ignore[import-untyped]

from aegis_replication.state_machine.store import Stored

HistoryRow: TypeAlias = tuple[int, int, bytes, Stored | None, Stored | None, int]
"""The fields of a KeyChange: revision, position, key, item before, item after, cause."""

ROW_OVERHEAD_BYTES: Final = 64
"""The size of a row besides its key and values. Replicated state depends on it: never change it."""


def row_bytes(row: HistoryRow) -> int:
    """Return the size that a row counts for in the history, in replies and in snapshot pieces."""
    _, _, key, before, after, _ = row
    return ROW_OVERHEAD_BYTES + len(key) + (len(before[0]) if before else 0) + (len(after[0]) if after else 0)


class RowQueue(Protocol):
    """History rows in ascending order of revision and position."""

    def append(self, row: HistoryRow, /) -> None:
        """Add a row that follows all others."""

    def pop_oldest(self, revision_max: float) -> HistoryRow | None:
        """Remove and return the oldest row. Return None if there is no row up to `revision_max`."""

    def since(self, revision: int, position: int = 0) -> Iterator[HistoryRow]:
        """Iterate lazily from a revision and position on. The next write invalidates the iterator."""

    def snapshot(self) -> Iterable[HistoryRow]:
        """Return all rows as of this call. Later writes don't affect the result."""


class KeyIndex(Protocol):
    """An ordered set of pairs of an unsigned 64-bit number and a key."""

    def add(self, pair: tuple[int, bytes], /) -> None:
        """Add a pair that is absent."""

    def remove(self, pair: tuple[int, bytes], /) -> None:
        """Remove a pair that is present."""

    def irange(self, minimum: tuple[int, bytes], /) -> Iterator[tuple[int, bytes]]:
        """Iterate lazily from `minimum` on. The next write invalidates the iterator."""


class MemoryRowQueue:
    """A RowQueue in a list. The slots of removed rows are reclaimed once they are half of the list."""

    __slots__ = ("_oldest_position", "_rows", "append", "extend")

    def __init__(self) -> None:
        self._rows: list[Any] = []
        self._oldest_position = 0
        self.append, self.extend = self._rows.append, self._rows.extend

    def pop_oldest(self, revision_max: float) -> HistoryRow | None:
        """Remove and return the oldest row. Return None if there is no row up to `revision_max`."""
        rows, first = self._rows, self._oldest_position
        if not rows or rows[first][0] > revision_max:
            return None
        row: HistoryRow = rows[first]
        rows[first] = None
        self._oldest_position = first = first + 1
        if 2 * first >= len(rows):
            del rows[:first]
            self._oldest_position = 0
        return row

    def since(self, revision: int, position: int = 0) -> Iterator[HistoryRow]:
        """Iterate from a revision and position on."""
        rows = self._rows
        return map(rows.__getitem__, range(bisect_left(rows, (revision, position), self._oldest_position), len(rows)))

    def snapshot(self) -> Iterable[HistoryRow]:
        """Return a shallow copy of the rows."""
        return self._rows[self._oldest_position :]


class Tables(msgspec.Struct, frozen=True):
    """The tables of one tracked state. By default they are empty and in memory."""

    history: RowQueue = msgspec.field(default_factory=MemoryRowQueue)
    by_lease: KeyIndex = msgspec.field(default_factory=SortedList)
    by_expiry: KeyIndex = msgspec.field(default_factory=SortedList)
