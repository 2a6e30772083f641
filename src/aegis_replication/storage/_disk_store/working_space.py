"""The disk space that RocksDB needs besides its data: limits that keep it small, and its amount for given files.

A compaction deletes its input only after it has written all of its output, and one compaction runs at a time.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

_MEBIBYTE: Final = 1024 * 1024
TABLE_BYTES: Final = 64 * _MEBIBYTE
"""The size of a full file on a large volume. This much garbage is always compacted."""

DELETED_BYTES_MAX: Final = 128 * _MEBIBYTE
"""The size of the deleted rows that may wait for a checkpoint and a compaction on a large volume."""

_CAPACITY_DIVISOR: Final = 10
_COMPACTION_BYTES_MIN: Final = 16 * _MEBIBYTE
_COMPACTION_BYTES_MAX: Final = 25 * TABLE_BYTES
_FILES_PER_COMPACTION: Final = 16  # twice a file and those below it, in a level that is five times as large
_DELETED_DIVISOR: Final = 8
_CAPACITY_TOLERANCE: Final = 1.5


class SpaceLimits(NamedTuple):
    """The sizes of RocksDB's units of work on one volume."""

    compaction_bytes: int  # of the input of one compaction
    table_bytes: int
    deleted_bytes: int  # of the deleted rows that may wait for a checkpoint and a compaction


def limits_for(capacity_bytes: int) -> SpaceLimits:
    """Return the limits of a store whose files and free space add up to `capacity_bytes`."""
    share = min(max(capacity_bytes // _CAPACITY_DIVISOR, _COMPACTION_BYTES_MIN), _COMPACTION_BYTES_MAX)
    return SpaceLimits(
        share, min(share // _FILES_PER_COMPACTION, TABLE_BYTES), min(share // _DELETED_DIVISOR, DELETED_BYTES_MAX)
    )


def settled_capacity(previous_bytes: int, measured_bytes: int) -> int:
    """Return the capacity to plan with. It ignores small changes, which the log and each compaction cause."""
    is_near = previous_bytes / _CAPACITY_TOLERANCE <= measured_bytes <= previous_bytes * _CAPACITY_TOLERANCE
    return previous_bytes if is_near else measured_bytes


def largest_compaction_bytes(files: list[dict[str, Any]], base_level: int, limits: SpaceLimits) -> int:
    """Return the size of the largest compaction that `files` can cause. Level 0 is compacted into `base_level`.

    The limits alone don't tell it: level 0 has none, and the files may have been written under other limits.
    """
    levels: defaultdict[int, list[dict[str, Any]]] = defaultdict(list)
    for file in sorted(files, key=lambda file: file["start_key"]):
        levels[file["level"]].append(file)
    # Each file of level 0 begins with a table's header, so it can overlap the whole base level.
    first_levels = sum(file["size"] for file in files if file["level"] in (0, base_level))
    lower = [levels[level] for level in sorted(levels) if level]
    # RocksDB notices that a compaction has reached its limit only after it has added a file.
    limited = limits.compaction_bytes + max((file["size"] for level in lower for file in level), default=0)
    return max(first_levels, limited, *(_largest_merge_bytes(*pair) for pair in pairwise(lower)))


def _largest_merge_bytes(upper: list[dict[str, Any]], lower: list[dict[str, Any]]) -> int:
    """Return the largest size of a file of `upper` plus the files that it overlaps in the sorted level `lower`."""
    starts, ends = [file["start_key"] for file in lower], [file["end_key"] for file in lower]
    sums: list[int] = [0, *accumulate(file["size"] for file in lower)]
    return max(
        int(file["size"]) + sums[bisect_right(starts, file["end_key"])] - sums[bisect_left(ends, file["start_key"])]
        for file in upper
    )
