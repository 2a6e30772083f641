"""Recycling of log segments, which bounds the size of the log.

Before a segment is freed, the records in it that are still needed are carried forward: written again at the end of the
log. These are each group's newest term and vote, the base of its log, and the entries after that base.
"""

from collections import deque
from contextlib import suppress
from typing import Final, NamedTuple

from aegis_replication._base.ids import GroupId, LogIndex
from aegis_replication.errors import AegisError, CorruptRecord, DiskFull
from aegis_replication.log import FRAME_HEADER_BYTES, decode_entry, frame_checksum, read_frame_header
from aegis_replication.storage.files import Files
from aegis_replication.storage.live import GroupRecords, NeededRecord
from aegis_replication.storage.records import (
    CARRIED,
    HEADER_BYTES,
    BaseBody,
    FirstBody,
    HardStateBody,
    Position,
    RecordType,
    offset_of,
    segment_of,
)
from aegis_replication.storage.wal import Wal

_CARRY_FORWARD_STEP_BYTES: Final = 1024 * 1024
# Segments that may lie idle beside twice the needed bytes before records are carried forward. With the segment that is
# written next, the reserve and one that waits to be used again the log stays under twice the needed bytes plus four.
_IDLE_SEGMENTS_MAX: Final = 1
_FREE_SEGMENTS_KEPT: Final = 1
_SPARE_SEGMENTS: Final = 4
# While the log exceeds its bound, recycling handles this many bytes for each byte that the groups write.
_CATCH_UP_FACTOR: Final = 8


class _FirstSegmentRecord(NamedTuple):
    """A FIRST record, which says that the segments below `first` are obsolete."""

    first: int
    end: Position  # of the record, or of its confirmation
    is_confirmed: bool = False  # whether a later record shows that the FIRST record was flushed


class _CarryForwardJob:
    """The records still to be carried forward from the oldest segment, which is open for reading."""

    def __init__(self, handle: int, segment: int, needed: deque[NeededRecord]) -> None:
        self.handle, self.segment, self.needed_records = handle, segment, needed


class Recycler:
    """Maintains a log in small steps: a segment is ready before the writer needs it, and old segments are freed."""

    def __init__(self, files: Files, wal: Wal) -> None:
        self._files, self._wal, self._jobs = files, wal, wal.preallocation.jobs
        # None while nothing is carried forward.
        self._carry_forward_job: _CarryForwardJob | None = None
        self._first_segment_record = _FirstSegmentRecord(0, 0)
        # The end of the log after the last step; 0 before the first step.
        self._last_end: Position = 0
        # The segments below this id are freed even if the log is within its bound.
        self._retired_below = 0

    def step(self) -> bool:
        """Do one step, and return whether another can follow at once. A write or a finished flush may bring more work.

        A step writes about 1 MiB at most. If the log exceeds its bound, the step also does work in proportion to the
        bytes written since the last step, so that no load can outrun recycling.
        """
        wal = self._wal
        wal.check_alive()
        end = wal.end
        with wal.disk_error_guard("prepare the log's next segment"):
            try:
                if self._jobs.is_running():
                    return True
                has_worked = self._do_next_job()
                if has_worked and self.has_too_many_segments():
                    self._catch_up(self._last_end or end, end)
            except DiskFull:
                has_worked = False
        self._last_end = wal.end
        return has_worked

    def retire_segments(self) -> None:
        """Begin a new segment, and let the next steps free all earlier ones. Does nothing on a full disk."""
        wal = self._wal
        wal.check_alive()
        with wal.disk_error_guard("begin the log's next segment"), suppress(DiskFull):
            wal.end_segment()
            self._retired_below = wal.current.id

    def _do_next_job(self) -> bool:
        """Do one step of the most urgent job, and return whether there was any. Raises DiskFull.

        Freeing comes first on a full disk, and in the background if the log is too large. If nothing can be freed on a
        full disk, the job is to check for free space.
        """
        wal = self._wal
        if self._jobs.is_in_background and self.has_too_many_segments() and self._free_oldest():
            return True
        has_prepared = not wal.preallocation.full and wal.preallocation.prepare_ahead(wal.current.id, wal.used_bytes)
        # Under heavy load, filling the next segment is due at every step, and must not starve the other jobs.
        if has_prepared and (self._jobs.is_in_background or not wal.segments.filled_bytes):
            return True
        if self._free_oldest() or self._carry_forward():
            return True
        if not wal.preallocation.full:
            return wal.segments.remove_surplus_free_file(_FREE_SEGMENTS_KEPT) or has_prepared
        wal.regain_space()
        return True

    def _catch_up(self, start: Position, end: Position) -> None:
        """Carry forward, free and delete in proportion to the bytes that the groups wrote from `start` to `end`."""
        wal = self._wal
        size = wal.segments.segment_bytes
        written = (segment_of(end) - segment_of(start)) * size + offset_of(end) - offset_of(start)
        budget = _CATCH_UP_FACTOR * written
        for _ in range(0, budget, min(size, _CARRY_FORWARD_STEP_BYTES)):
            if self._carry_forward_job is None:
                self._begin_carry_forward()
            if self._carry_forward_job is None:
                break
            self._carry_forward_step(self._carry_forward_job)
        if self._jobs.is_in_background:  # each job frees several segments instead
            return
        for _ in range(0, budget, size):
            self._free_oldest()
            if not wal.preallocation.full:
                wal.segments.remove_surplus_free_file(_FREE_SEGMENTS_KEPT)

    def has_too_many_segments(self) -> bool:
        """Return whether the log has retired segments, or more files than its needed records justify."""
        wal = self._wal
        return wal.segment_ids[0] < self._retired_below or wal.segment_count > self._permitted_segments(_SPARE_SEGMENTS)

    def _permitted_segments(self, spare: int) -> int:
        """Return how many segments fit into twice the needed bytes, plus `spare`."""
        return 2 * self._wal.live.total_bytes // self._wal.segments.segment_bytes + spare

    def _first_needed_segment(self) -> int:
        """Return the oldest segment that has needed records, or is being read or written."""
        if self._carry_forward_job is not None:
            return self._carry_forward_job.segment
        wal = self._wal
        return next(filter(wal.live.bytes_by_segment.get, wal.segment_ids), wal.current.id)

    # --- freeing ---

    def _free_oldest(self) -> bool:
        """Free the oldest segment, or several in the background. Returns False if it is needed or waits for a flush."""
        wal = self._wal
        oldest = wal.segment_ids[0]
        if oldest == self._first_needed_segment() or not self._log_segment_obsolete(oldest):
            return False
        if self._jobs.is_in_background:
            obsolete = [
                wal.segment_ids.popleft() for _ in range(oldest, self._first_segment_record.first)[:_CATCH_UP_FACTOR]
            ]
            self._jobs.run(lambda: self._free_segments(obsolete))
        else:
            wal.segments.free_segment(oldest)
            wal.segment_ids.popleft()
        return True

    def _free_segments(self, obsolete: list[int]) -> None:
        """Free segments, and delete the files that are not kept for reuse. May be called in another thread."""
        for segment in obsolete:
            self._wal.segments.free_segment(segment)
            self._wal.segments.remove_surplus_free_file(_FREE_SEGMENTS_KEPT)

    def _log_segment_obsolete(self, oldest: int) -> bool:
        """Log that segment `oldest` is obsolete, and return whether that is durable yet. A later call continues.

        A FIRST record is flushed with everything carried forward. Then a second record is flushed, whose header
        confirms the first flush. Without the confirmation, a damaged carried record could pass for an unfinished write.
        """
        wal = self._wal
        if self._first_segment_record.first <= oldest:
            first = self._first_needed_segment()
            wal.append_value(RecordType.FIRST, FirstBody(first))
            self._first_segment_record = _FirstSegmentRecord(first, wal.end)
        first, end, is_confirmed = self._first_segment_record
        if not is_confirmed:
            if not self._flush_to(end):
                return False
            if wal.flushed_position == wal.end:
                wal.append_record(RecordType.MARK, b"", 0)
            else:  # a mark would claim that the later writes are flushed, too
                wal.append_value(RecordType.FIRST, FirstBody(first))
            self._first_segment_record = _FirstSegmentRecord(first, wal.end, is_confirmed=True)
        return self._flush_to(self._first_segment_record.end)

    def _flush_to(self, end: Position) -> bool:
        """Flush the log up to `end`, or leave that to a background flush. Returns whether `end` is durable.

        If a background flush fails, only the helper process may get the error, so a concurrent flush proves nothing.
        """
        wal, start_flush = self._wal, self._jobs.start_flush
        if wal.flushed_position < end:
            wal.write_buffered(durable=start_flush is None and not wal.is_flushing_in_background)
            if start_flush is not None:
                start_flush()
        return wal.flushed_position >= end

    # --- carrying forward ---

    def _carry_forward(self) -> bool:
        """Begin or continue to carry records forward. Returns False if neither is due."""
        if self._carry_forward_job is None:
            return self._begin_carry_forward()
        self._carry_forward_step(self._carry_forward_job)
        return True

    def _begin_carry_forward(self) -> bool:
        """Open the oldest needed segment if it is retired or the log is sparse. Returns whether it was opened."""
        wal = self._wal
        oldest = self._first_needed_segment()
        is_sparse = wal.current.id - oldest + 1 > self._permitted_segments(_IDLE_SEGMENTS_MAX)
        is_due = is_sparse or oldest < self._retired_below
        # On a full disk, the last records of a segment may not be written yet, and can't be read.
        if not is_due or segment_of(wal.written_position) <= oldest or wal.live.has_damage_in(oldest):
            return False
        handle = self._files.open(wal.segments.path_of(oldest), "read")
        self._carry_forward_job = _CarryForwardJob(handle, oldest, deque(wal.live.needed_in_segment(oldest)))
        return True

    def _carry_forward_step(self, carrying: _CarryForwardJob) -> None:
        """Rewrite some of the oldest segment's needed records at the log's end."""
        oldest, carried = carrying.segment, 0
        while carrying.needed_records and carried < _CARRY_FORWARD_STEP_BYTES:
            group, type_, index = carrying.needed_records.popleft()
            records = self._wal.live.groups.get(group)
            if records is None:  # the group has left this node meanwhile
                continue
            if type_ == RecordType.HARD_STATE:
                carried += self._rewrite_hard_state(oldest, group, records)
            elif type_ == RecordType.BASE:
                carried += self._rewrite_base(oldest, group, records)
            else:
                carried += self._rewrite_entry(carrying.handle, oldest, group, records, index)
        self._wal.write_buffered(durable=False)
        if not carrying.needed_records:
            self.stop()

    def _rewrite_hard_state(self, oldest: int, group: GroupId, records: GroupRecords) -> int:
        """Rewrite the hard state if it is still stored in segment `oldest`. Returns how many bytes that took."""
        position, size = records.hard_place
        state = records.hard_state
        if segment_of(position) != oldest or state is None:
            return 0
        place = self._wal.append_value(RecordType.HARD_STATE, HardStateBody.of(group, state))
        self._wal.live.place_hard_state(records, state, *place)
        return size

    def _rewrite_base(self, oldest: int, group: GroupId, records: GroupRecords) -> int:
        """Rewrite the base if it is still stored in segment `oldest`. Returns how many bytes that took."""
        position, size = records.base_place
        if segment_of(position) != oldest:
            return 0
        # Without reset: records that an earlier reset made obsolete stand in this segment or before it.
        body = BaseBody(group, records.base.term, records.base.index, False, records.snapshot)
        self._wal.live.place_base(records, body, *self._wal.append_value(RecordType.BASE, body))
        return size

    def _rewrite_entry(self, handle: int, oldest: int, group: GroupId, records: GroupRecords, index: LogIndex) -> int:
        """Rewrite an entry if it is needed and is still stored in segment `oldest`. Returns how many bytes that took.

        The log fails if the entry turns out to be damaged: only a start can have it repaired by other members.
        """
        at = index - records.base.index - 1
        if not 0 <= at < len(records.places) or segment_of(records.places[at]) != oldest:
            return 0
        wal, position, size = self._wal, records.places[at], records.entry_sizes[at]
        data = self._files.pread(handle, size, offset_of(position))
        after = HEADER_BYTES + FRAME_HEADER_BYTES + read_frame_header(data, HEADER_BYTES).payload_bytes
        frame = data[HEADER_BYTES:after]
        try:
            entry = decode_entry(frame, group=group)
        except AegisError as error:
            damage = CorruptRecord(
                wal.segments.path_of(oldest), offset_of(position), f"entry {index} of group {group}", str(error)
            )
            raise wal.fail(
                f"{damage.what}, found while recycling the segment: restart this node to repair the entry from its "
                "peers"
            ) from error
        assert entry.index == index, f"entry {entry.index} stands where {index} was written"
        wal.live.move_entry(records, index, *wal.append_record(RecordType.FRAME, frame, frame_checksum(frame), CARRIED))
        return size

    def stop(self) -> None:
        """Close the segment that records are carried out of."""
        if self._carry_forward_job is not None:
            self._files.close(self._carry_forward_job.handle)
            self._carry_forward_job = None
