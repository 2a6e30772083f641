"""Scans of RocksDB whose cost doesn't grow with the number of deleted keys.

Until a compaction removes them, an iterator steps over deleted keys one by one. In reverse it does so even outside its
range, because rocksdict 0.3.29 can't set a lower bound. So a scan reads only between the gaps that it knows, and its
iterators give up after a few steps. It then searches for the next row, and records the gap that it has crossed.
"""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, Final, TypeAlias

import rocksdict

from aegis_replication.storage._disk_store.gaps import Gaps
from aegis_replication.storage._disk_store.row_database import AFTER_ALL_KEYS, Write

_Row: TypeAlias = tuple[bytes, bytes]

_STEPS_MAX: Final = 64  # over deleted keys and old values; as costly as a few seeks
_INCOMPLETE_ERROR_TEXT: Final = "Result incomplete"  # rocksdict raises plain exceptions, without a code
_SURVEY_BYTES: Final = 64 * 1024  # deleted between two surveys


class Scanner:
    """The scans of one database. It must be told of every write. Errors of RocksDB are passed on."""

    def __init__(self, db: Any) -> None:
        self._db, self._gaps = db, Gaps()
        self._write_count = 0
        self._deleted_keys: list[bytes] = []  # the keys that the next survey looks at
        self._deleted_bytes = 0

    def record_deleted_key(self, key: bytes, size_bytes: int) -> None:
        """Note a key that is about to be deleted."""
        self._deleted_keys.append(key)
        self._deleted_bytes += size_bytes

    def on_written(self, batch: list[Write]) -> None:
        """Update the gaps after a write."""
        self._write_count += 1
        if self._gaps.bounds:
            self._gaps.fill([key for key, value in batch if value is not None])
        if self._deleted_bytes >= _SURVEY_BYTES:
            self._find_new_gaps()

    def _find_new_gaps(self) -> None:
        """Find the gaps that recent deletions have left, so that no single read has to cross all of them."""
        keys, at = sorted(self._deleted_keys), 0
        steps_max = 1 + len(keys) * _SURVEY_BYTES // self._deleted_bytes // 4  # steps over large values cost more
        self._deleted_keys, self._deleted_bytes = [], 0
        while at < len(keys) and (row := self._first_row(keys[at], AFTER_ALL_KEYS, min(steps_max, _STEPS_MAX))):
            after_run = bisect_left(keys, row[0])
            at = after_run if after_run > at + 1 else at + steps_max  # of scattered keys, a sample is enough

    def scan(self, start: bytes, end: bytes, reverse: bool, fill_cache: bool) -> Iterator[Any]:
        """Yield None once the view is fixed, and then the rows of [start, end). May yield nothing if there are none."""
        view_options = _options(end, 0, fill_cache)
        view, writes, opening = self._db.iter(view_options), self._write_count, iter([None])
        # The gaps and new iterators show the present, so they serve only until the next write.
        while writes == self._write_count:
            if (part := next(self._gaps.ranges_outside_gaps(start, end, reverse=reverse), None)) is None:
                return
            options, row = _options(part[1], _STEPS_MAX, fill_cache), None
            if reverse:
                rows = _iterate_rows(self._db.iter(options), *part, reverse)
            else:
                # `items` is twice as fast as a cursor, but ends silently at an error. The search meets that again.
                rows = self._db.items(from_key=part[0], read_opt=options)
            yield from opening
            with _SuppressIncomplete() as attempt:
                for row in rows:
                    yield row
            if reverse and part[0] == start and not attempt.gave_up:
                return
            start, end = _remaining_range(start, end, row, reverse)
            if writes == self._write_count:
                if (row := self._last_row(start, end) if reverse else self._first_row(start, end)) is None:
                    return
                yield row
                start, end = _remaining_range(start, end, row, reverse)
        if start < end:
            yield from _iterate_rows(view, start, end, reverse)

    def _first_row(self, start: bytes, end: bytes, steps_max: int = _STEPS_MAX) -> _Row | None:
        """Return the first row of a range. If it is far from the start, record the gap before it."""
        row, is_far = None, False
        for number, part in enumerate(self._gaps.ranges_outside_gaps(start, end)):
            with _SuppressIncomplete() as attempt:
                row = self._seek(*part, steps_max=steps_max)
            if attempt.gave_up:
                row = self._seek(*part)
            is_far = attempt.gave_up or number > 0
            if row:
                break
        if is_far:
            self._gaps.add(start, row[0] if row else end)
        return row

    def _last_row(self, start: bytes, end: bytes) -> _Row | None:
        """Return the last row of a range, and record the gap after it."""
        # A reverse seek stays within a part only if that has a row.
        parts = (part for part in self._gaps.ranges_outside_gaps(start, end, reverse=True) if self._first_row(*part))
        row = next((self._seek(*part, reverse=True) for part in parts), None)
        self._gaps.add(row[0] + b"\0" if row else start, end)
        return row

    def _seek(self, start: bytes, end: bytes, *, reverse: bool = False, steps_max: int = 0) -> _Row | None:
        """Return the first or the last row of a range, without regard to the gaps."""
        return next(_iterate_rows(self._db.iter(_options(end, steps_max)), start, end, reverse), None)


class _SuppressIncomplete:
    """A context manager for a block whose iterator may give up. It suppresses that error."""

    gave_up = False

    def __enter__(self) -> _SuppressIncomplete:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        self.gave_up = _INCOMPLETE_ERROR_TEXT in str(error)
        return self.gave_up


def _options(end: bytes, steps_max: int, fill_cache: bool = True) -> rocksdict.ReadOptions:
    """Return the options of an iterator that gives up after `steps_max` steps, or never if that is 0.

    The iterator points to the bytes of `end`, so the caller must keep them or the options alive.
    """
    options = rocksdict.ReadOptions()
    options.set_iterate_upper_bound(end)
    options.set_max_skippable_internal_keys(steps_max)
    options.fill_cache(fill_cache)  # type: ignore[call-arg]  # the stub lacks the parameter
    return options


def _remaining_range(start: bytes, end: bytes, row: _Row | None, reverse: bool) -> tuple[bytes, bytes]:
    """Return what is left of a range after a scan has reached `row`."""
    return (start, end) if row is None else (start, row[0]) if reverse else (row[0] + b"\0", end)


def _iterate_rows(cursor: Any, start: bytes, end: bytes, reverse: bool) -> Iterator[_Row]:
    """Yield the rows of [start, end) from a cursor whose upper bound is `end`, or in reverse any higher one."""
    if reverse:
        cursor.seek_for_prev(end)
    else:
        cursor.seek(start)
    step = cursor.prev if reverse else cursor.next
    while cursor.valid() and (key := cursor.key()) >= start:
        if key < end:
            yield key, cursor.value()
        if reverse and key == start:
            return  # a gap usually ends with a row, so this avoids stepping into it
        step()
    cursor.status()
