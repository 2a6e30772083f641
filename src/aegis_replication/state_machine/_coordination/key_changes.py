"""The index of the history by key. It is derived from the rows, so it is neither replicated nor stored."""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from aegis_replication.state_machine._coordination.tables import HistoryRow
from aegis_replication.state_machine.sorted_keys import SortedKeys

_TUPLE_ROWS_MAX: Final = 16
"""A key with more rows keeps them in a deque. Tuples are smaller, and the garbage collector stops tracking them."""


class KeyChanges:
    """The rows of each key in the history, oldest first, and the keys that those rows have removed.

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
