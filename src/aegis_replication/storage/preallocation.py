"""Preallocation of log segments, the reserve segment, and the space that remains on a full disk."""

import math
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from aegis_replication.errors import DiskFull, LimitExceeded, readable
from aegis_replication.log import LogWrite
from aegis_replication.log.layout import ALIGNMENT, END_BYTES, HEADER_BYTES, RECORDS_START, entry_bytes_max
from aegis_replication.storage.files import is_full
from aegis_replication.storage.segment_jobs import SegmentJobs
from aegis_replication.storage.segments import SegmentFiles

RECORD_OVERHEAD_BYTES: Final = HEADER_BYTES + ALIGNMENT
"""The most that a record takes beside its body."""

_METADATA_RECORD_BYTES_MAX: Final = 512  # the most that a record of the log itself takes, beside a configuration in it


class Preallocation:
    """The prepared segments after the current one, and the reserve.

    The reserve is a file that becomes a segment when a full disk has no other space. It serves votes, no-ops, and
    writes that free space.
    """

    def __init__(self, segments: SegmentFiles) -> None:
        self._segments = segments
        # How many bytes of records one segment holds.
        self.segment_bytes = segments.segment_bytes - RECORDS_START - END_BYTES
        # Ids of prepared segments, in the order in which they will be written.
        self.ready: deque[int] = deque()
        # The reason for which the disk counts as full, for display; "" while it doesn't.
        self.full = ""
        # Whether the disk is slow enough for background flushes. The next segment is then not filled with zeros.
        self.is_disk_slow = False
        self.jobs = SegmentJobs()

    def bytes_left_when_full(self, rest_bytes: int) -> int:
        """Return how many bytes may be written on a full disk without using the reserve.

        `rest_bytes` is what the current segment has left. While the reserve is in use the result is 0: the rest is
        for votes, and for writes that free space.
        """
        if not self._segments.has_reserve:
            return 0
        return max(rest_bytes, self.segment_bytes if self.ready else 0)

    @property
    def missing_bytes(self) -> int:
        """How much space the log needs before a full disk stops counting as full."""
        return max(1, (not self._segments.has_reserve) + (not self.ready)) * self._segments.segment_bytes

    def mark_disk_full(self, error: OSError) -> DiskFull:
        """Count the disk as full, and return the DiskFull to raise. Raises `error` itself if it says anything else."""
        if not is_full(error):
            raise error
        needed_mib = math.ceil(self.missing_bytes / 2**20)
        self.full = readable(
            f"{self._segments.path}: the disk is full ({error.strerror}): free {needed_mib} MiB or more"
        )
        return DiskFull(self.full)

    def prepare(self, writes: Sequence[LogWrite], segment: int, offset: int, limit: int) -> None:
        """Prepare the segments that `writes` need, if their first record goes to `offset` of `segment`.

        That segment has space up to `limit`. Raises DiskFull if there is no space for further segments, and
        LimitExceeded for an entry that is larger than a segment.
        """
        sizes: list[int] = []
        for write in writes:
            if write.snapshot is not None:
                sizes.append(_METADATA_RECORD_BYTES_MAX + len(write.snapshot.configuration))
            sizes.append(_METADATA_RECORD_BYTES_MAX)
            for entry in write.entries + write.repairs:  # a comprehension would cost each entry a call
                sizes.append(len(entry.frame) + RECORD_OVERHEAD_BYTES)
        if offset + sum(sizes) <= limit and limit - RECORDS_START <= self.segment_bytes:
            return
        capacity = entry_bytes_max(self._segments.segment_bytes)
        for write in writes:
            for entry in write.entries:
                if len(entry.frame) > capacity:
                    raise LimitExceeded(f"entry {entry.index} of group {write.group}", len(entry.frame), capacity)
        needed = 0
        for size in sizes:
            if offset + size > limit:
                offset, limit, needed = RECORDS_START, RECORDS_START + self.segment_bytes, needed + 1
            offset += size
        while len(self.ready) < needed:
            self.prepare_next(segment)

    def prepare_next(self, current: int) -> None:
        """Prepare one more segment at once, out of the reserve if there is no other space.

        Raises DiskFull if the reserve is in use already. `current` is the id of the segment being written.
        """
        count = len(self.ready)
        with suppress(DiskFull):  # the attempt below can use the reserve
            self.jobs.wait()
        if len(self.ready) > count:
            return
        following = (self.ready[-1] if self.ready else current) + 1
        try:
            self._segments.prepare_now(following)
        except OSError as error:
            full = self.mark_disk_full(error)
            if not self._segments.has_reserve:
                raise full from error
            try:
                self._segments.use_reserve(following)
            except OSError as refused:  # some file systems never write in place, and need space even for the reserve
                raise self.mark_disk_full(refused) from refused
        self.ready.append(following)

    def prepare_ahead(self, current: int, used_bytes: int) -> bool:
        """Do one step towards a reserve and a next segment. Returns whether one was due. Raises DiskFull.

        The next segment is filled with zeros in steps that stay a quarter ahead of the writer. Filled at once, it would
        block the flushes of every node on this disk. On a slow disk only its space is allocated, with one call.
        """
        segments = self._segments
        try:
            if not segments.has_reserve:
                segments.make_reserve()
            elif self.ready or segments.filled_bytes > used_bytes * 5 // 4:
                return False
            elif self.is_disk_slow:
                if used_bytes < self.segment_bytes // 2:
                    return False
                self.jobs.run(lambda: self._allocate(current + 1))
            elif segments.prepare_step(current + 1):
                self.ready.append(current + 1)
        except OSError as error:
            raise self.mark_disk_full(error) from error
        return True

    def _allocate(self, segment: int) -> None:
        """Prepare `segment` without filling it with zeros. Raises DiskFull."""
        try:
            self._segments.prepare_now(segment)
        except OSError as error:
            raise self.mark_disk_full(error) from error
        if self.jobs.is_in_background:
            self._segments.preload(segment)
        self.ready.append(segment)

    def restore_reserve(self, current: int) -> None:
        """Make the reserve and the next segment if they are missing. Raises DiskFull as long as that fails.

        Afterwards the disk no longer counts as full.
        """
        try:
            if not self._segments.has_reserve:
                self._segments.make_reserve()
        except OSError as error:
            raise self.mark_disk_full(error) from error
        if not self.ready:
            self._allocate(current + 1)
        self.full = ""
