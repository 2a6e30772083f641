"""Returning the space of deleted rows to the file system.

RocksDB compacts when its levels grow, which deletions hardly cause and an idle node never does. So the engine keeps a
sample of what was deleted, and compacts the files in which that is a large share.
"""

import threading
import time
from bisect import bisect_right
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeAlias

import msgspec
import rocksdict

from aegis_replication.storage._disk_store.row_database import AFTER_ALL_KEYS
from aegis_replication.storage._disk_store.working_space import DELETED_BYTES_MAX

GarbageRange: TypeAlias = tuple[bytes, bytes, int]
"""The first and the last key of a range, and how many bytes were deleted in or near it."""

_MEBIBYTE: Final = 1024 * 1024

BACKGROUND_ERRORS: Final = "rocksdb.background-errors"
"""The property that counts failed flushes and compactions."""

_FILE_NAME: Final = "garbage"
_SAMPLE_BYTES: Final = 64 * 1024
_SAMPLES_MAX: Final = 4096
_GARBAGE_RATIO_DIVISOR: Final = 4  # a file is compacted once one part in so many is garbage
_WORTHWHILE_BYTES: Final = 2 * _MEBIBYTE
_FILES_PER_ROUND: Final = 16
_SWEEP_RATIO_DIVISOR: Final = 16  # all files are rewritten only if that may free one part in so many
_PAUSE_SECONDS: Final = 1.0  # the least time between two rounds
_PAUSE_FACTOR: Final = 1  # the same, relative to the duration of a round
_RETRY_SECONDS: Final = 60.0  # the same after a failure, as on a full disk


class Reclaimer:
    """Compacts ranges of a database in rounds, each in a thread of its own. A file keeps the samples over a restart."""

    def __init__(self, db: Any, path: str) -> None:
        self._db, self._file = db, Path(path, _FILE_NAME)
        self._new_samples: list[GarbageRange] = []
        self._unsampled_bytes = 0
        self._backlog_bytes = 0  # of the single rows that were deleted since the last round began
        self.backlog_bytes_max = DELETED_BYTES_MAX
        self._thread: threading.Thread | None = None
        self._is_closing = False
        # While a round runs, only its thread uses these.
        self._garbage: list[GarbageRange] = []
        self._unswept: list[GarbageRange] = []  # the files of the last level that a sweep has yet to reach
        self._next_round_at = 0.0
        with suppress(OSError, msgspec.DecodeError):
            self._garbage = msgspec.msgpack.decode(self._file.read_bytes(), type=list[GarbageRange])
        self._has_more = bool(self._garbage)
        self._is_overdue = self._has_more  # until a round has dealt with the samples of an earlier process

    def note(self, first: bytes, last: bytes, size_bytes: int) -> None:
        """Count deleted bytes. The range becomes a sample with a probability that grows with its size."""
        self._unsampled_bytes += size_bytes
        if first == last:
            self._backlog_bytes += size_bytes
        if self._unsampled_bytes >= _SAMPLE_BYTES:
            self._new_samples.append((first, last, self._unsampled_bytes))
            self._unsampled_bytes = 0

    def sweep(self) -> None:
        """Let the next rounds merge all levels into the last, which drops overwritten rows, if that is worthwhile."""
        if self._unswept or (self._thread is not None and self._thread.is_alive()):
            return
        self._unswept = plan_sweep(self._db.live_files())
        self._has_more |= bool(self._unswept)

    @property
    def is_behind(self) -> bool:
        """Whether so much was deleted since the last round began that deletions should wait for the next."""
        return self._backlog_bytes >= self.backlog_bytes_max

    @property
    def is_due(self) -> bool:
        """Whether `start` should be called."""
        if not (self._new_samples or self._has_more) or (self._thread is not None and self._thread.is_alive()):
            return False
        return self.is_behind or time.monotonic() >= self._next_round_at

    def start(self) -> None:
        """Begin a round. All deletions that were noted must have been written."""
        self._merge_new_samples()
        # Not a daemon: the interpreter must not end while a thread is inside RocksDB.
        thread = threading.Thread(target=self._run_round, name="aegis-store-space", daemon=False)
        with suppress(RuntimeError):  # the interpreter is ending, or has too many threads
            thread.start()
            self._thread = thread

    def expedite(self) -> bool:
        """Begin a round if the samples of an earlier process still wait for one. Return whether it is running."""
        if self._is_overdue and self._thread is None:
            self.start()
        return self._is_overdue and self._thread is not None and self._thread.is_alive()

    def _merge_new_samples(self) -> None:
        """Add the new samples to the others, and merge neighbours if there are too many."""
        garbage = sorted(self._garbage + self._new_samples)
        while len(garbage) > _SAMPLES_MAX:
            pairs = [garbage[at : at + 2] for at in range(0, len(garbage), 2)]
            garbage = [(*max(pair, key=lambda each: each[2])[:2], _size_of(pair)) for pair in pairs]
        self._garbage, self._new_samples, self._has_more, self._backlog_bytes = garbage, [], True, 0

    def _run_round(self) -> None:
        """Compact the ranges that are due."""
        began_at, errors = time.monotonic(), self._db.property_int_value(BACKGROUND_ERRORS)
        self._save_samples()
        files = self._db.live_files()
        ranges, rest = plan(self._garbage, files)
        if not ranges and self._unswept:  # deleted rows come first, because their space is sure to return
            ranges, unswept = plan(self._unswept, files)
            self._unswept = unswept if ranges else []
        options = rocksdict.CompactOptions()
        options.set_exclusive_manual_compaction(False)
        # Otherwise a file that overlaps no other would move to the last level with its deleted keys.
        options.set_bottommost_level_compaction(rocksdict.BottommostLevelCompaction.force_optimized())
        for first, last in ranges:
            self._db.compact_range(first, last, options)
        has_failed = self._db.property_int_value(BACKGROUND_ERRORS) != errors  # `compact_range` reports nothing
        if ranges and not (has_failed or self._is_closing):
            self._garbage = rest
            self._save_samples()
        self._has_more, self._is_overdue, now = bool(ranges), False, time.monotonic()
        pause = _RETRY_SECONDS if has_failed else _PAUSE_SECONDS
        self._next_round_at = now + max(pause, _PAUSE_FACTOR * (now - began_at))

    def _save_samples(self) -> None:
        """Write the samples to the file. If it is lost, their space returns only with later compactions."""
        with suppress(OSError):
            self._file.write_bytes(msgspec.msgpack.encode(self._garbage))

    def close(self) -> None:
        """Abort a running round, and save the samples. The database can only be closed afterwards."""
        self._is_closing = True
        if self._thread is not None and self._thread.is_alive():
            with suppress(Exception):
                self._db.flush()  # unlike the next call, this releases the GIL while it flushes
            self._db.cancel_all_background(False)
            self._thread.join()
        if self._new_samples:
            self._merge_new_samples()
            self._save_samples()


def plan(garbage: list[GarbageRange], files: list[dict[str, Any]]) -> tuple[list[list[bytes]], list[GarbageRange]]:
    """Return the first and last keys of the ranges to compact now, and the garbage that remains.

    The files of the last level divide the keys into sections, which are compacted as a whole.
    """
    last_level = max((file["level"] for file in files), default=0)
    bottom = sorted((file["start_key"], file["size"]) for file in files if file["level"] == last_level > 0)
    bottom = bottom or [(b"", 0)]
    starts = [b"", *(start for start, _ in bottom[1:]), AFTER_ALL_KEYS]
    sections: defaultdict[int, list[GarbageRange]] = defaultdict(list)
    for each in garbage:
        sections[bisect_right(starts, each[0]) - 1].append(each)
    due = [at for at in sorted(sections) if _size_of(sections[at]) * _GARBAGE_RATIO_DIVISOR >= bottom[at][1]]
    if sum(_size_of(sections[at]) for at in due) < _WORTHWHILE_BYTES:
        return [], garbage
    ranges: list[list[bytes]] = []
    for at in due[:_FILES_PER_ROUND]:
        last = max(starts[at + 1], *(each[1] for each in sections.pop(at)))
        if ranges and starts[at] <= ranges[-1][1]:
            ranges[-1][1] = max(ranges[-1][1], last)
        else:
            ranges.append([starts[at], last])
    return ranges, [each for section in sections.values() for each in section]


def plan_sweep(files: list[dict[str, Any]]) -> list[GarbageRange]:
    """Return the files of the last level as garbage, unless the levels above are too small to replace much of it."""
    last_level = max((file["level"] for file in files), default=0)
    bottom = [(file["start_key"], file["end_key"], file["size"]) for file in files if file["level"] == last_level > 0]
    upper_bytes = sum(file["size"] for file in files) - _size_of(bottom)
    if upper_bytes < max(_size_of(bottom) // _SWEEP_RATIO_DIVISOR, _WORTHWHILE_BYTES):
        return []
    # The levels above count too, because they hold nearly all of a small store's overwritten rows.
    sections = bottom or [(b"", AFTER_ALL_KEYS, 0)]
    return [(first, last, size + upper_bytes // len(sections)) for first, last, size in sections]


def _size_of(garbage: list[GarbageRange]) -> int:
    """Return the sum of the sizes."""
    return sum(each[2] for each in garbage)
