"""Checks the bound on the size of a node's log that docs/data-files.md states under "Recycling"."""

from collections import deque
from typing import Final

from aegis_replication.errors import InvariantBroken
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.files import Files

_SPARE_SEGMENTS: Final = 4
_LAG_FLUSHES: Final = 10


class LogSizeChecker:
    """Watches the log directory of one process, which must not grow beyond the bound and the permitted lag."""

    def __init__(self, storage: DirectoryStorage, files: Files, delay_seconds: float = 0.0) -> None:
        """`delay_seconds` is how long maintenance may take to notice new writes."""
        self._delay_seconds = delay_seconds
        self._node, self._wal, self._files = storage.identity.node, storage._wal, files
        self._segment_count = self._wal.segment_count
        # The most that was needed since the log was last within the bound. A snapshot lowers the need at once.
        # An earlier process may have ended before it could free its segments.
        self._needed_bytes = self._wal.allocated_bytes // 2
        # The time of each recent flush, with the segment being written then, and the position of the last flush.
        self._flushes = deque([(0.0, self._wal.current.id)])
        self._flushed_to = self._wal.flushed_position

    def check(self, now_seconds: float = 0.0) -> None:
        """Raise InvariantBroken if the log has grown too large. Call this after each turn."""
        wal = self._wal
        size, needed = wal.segments.segment_bytes, wal.live.total_bytes
        if wal.flushed_position != self._flushed_to:
            self._flushed_to = wal.flushed_position
            flushes = self._flushes
            flushes.append((now_seconds, wal.current.id))
            while len(flushes) > _LAG_FLUSHES + 1 and flushes[1][0] <= flushes[-_LAG_FLUSHES][0] - self._delay_seconds:
                flushes.popleft()
        before, self._segment_count = self._segment_count, wal.segment_count
        is_within = (self._segment_count - _SPARE_SEGMENTS) * size <= 2 * needed
        self._needed_bytes = needed if is_within else max(needed, self._needed_bytes)
        if wal.preallocation.full or (not is_within and any(records.damaged for records in wal.live.groups.values())):
            self._needed_bytes = max(self._needed_bytes, wal.allocated_bytes // 2)  # nothing may be freed now
        if self._segment_count <= before:
            return
        recent = wal.current.id - self._flushes[0][1] + 1
        limit = 2 * self._needed_bytes + self._needed_bytes // 8 + (_SPARE_SEGMENTS + recent) * size
        found = len(self._files.list(wal.segments.path)) * size
        if found > limit:
            raise InvariantBroken(
                "the log stays within its bound",
                f"the log of {self._node} has grown to {found:,} bytes; with {self._needed_bytes:,} needed bytes, "
                f"the limit is {limit:,}",
            )
