"""Using the log's segments again, so that it stays small and forgets nothing.

Before a segment is freed, each group's newest term and vote, the base of its log and its entries without a snapshot are
written anew at the log's end if they stand in that segment, and that is flushed.
"""

from collections import deque
from typing import Final

from aegis_replication.errors import AegisError, CorruptRecord, DiskFull
from aegis_replication.ids import GroupId, LogIndex
from aegis_replication.log import FRAME_HEADER_BYTES, decode_entry, frame_checksum, read_frame_header
from aegis_replication.storage.files import Files
from aegis_replication.storage.live import GroupRecords, NeededRecord
from aegis_replication.storage.records import (
    CARRIED,
    HEADER_BYTES,
    BaseBody,
    FirstBody,
    HardStateBody,
    RecordType,
    offset_of,
    segment_of,
)
from aegis_replication.storage.wal import Wal

_CARRY_STEP_BYTES: Final = 1024 * 1024
# Segments that may lie idle beside twice the needed bytes before records are carried forward. With the segment that is
# written next, the reserve and one that waits to be used again the log stays under twice the needed bytes plus four.
_IDLE_SEGMENTS: Final = 1
_FREE_KEPT: Final = 1


class _Carrying:
    """What is still to be carried out of the oldest segment, which is open for reading."""

    __slots__ = ("handle", "needed", "segment")

    def __init__(self, handle: int, segment: int, needed: deque[NeededRecord]) -> None:
        self.handle, self.segment, self.needed = handle, segment, needed


class Recycler:
    """Maintains a log in small steps: a segment is ready before the writer needs it, and old segments are freed."""

    __slots__ = ("_announced", "_carrying", "_files", "_wal")

    def __init__(self, files: Files, wal: Wal) -> None:
        self._files, self._wal = files, wal
        # None while nothing is carried forward.
        self._carrying: _Carrying | None = None
        # The last segment of which a record says that it isn't needed any more; 0: none. It is freed after a flush.
        self._announced = 0

    def step(self) -> bool:
        """Do one step, which writes at most 1 MiB, and return whether there is more to do.

        On a full disk, what makes room comes first. If nothing does, the step checks whether somebody else made some.
        """
        wal = self._wal
        wal.check_alive()
        with wal.using_disk("prepare the log's next segment"):
            try:
                if not wal.room.full and wal.room.prepare_ahead(wal.current.id, wal.used_bytes):
                    return True
                if self._shrink():
                    return True
                if not wal.room.full:
                    return wal.segments.drop_free(_FREE_KEPT)
                wal.regain_room()
                return True
            except DiskFull:
                return False

    def _shrink(self) -> bool:
        """Free the oldest segment, or carry forward some of what is needed in it. False if neither is due."""
        wal = self._wal
        oldest = wal.segment_ids[0]
        if self._carrying is not None:
            self._carry(self._carrying)
        elif oldest == wal.current.id:
            return False
        elif wal.is_flushing_aside:
            return False  # if that flush fails, only whoever asked for it is told, so a flush here would prove nothing
        elif not wal.live.by_segment.get(oldest):
            self._free_oldest(oldest)
        elif segment_of(wal.written_to) == oldest:  # its last records wait for room on a full disk, and can't be read
            return False
        elif self._is_sparse() and not wal.live.has_damage_in(oldest):
            handle = self._files.open(wal.segments.path_of(oldest), "read")
            self._carrying = _Carrying(handle, oldest, deque(wal.live.needed_in(oldest)))
        else:
            return False
        return True

    def _is_sparse(self) -> bool:
        """Is so little of the log needed that carrying the oldest records forward pays?"""
        wal = self._wal
        size = wal.segments.segment_bytes
        return len(wal.segment_ids) * size > 2 * wal.live.total_bytes + _IDLE_SEGMENTS * size

    def _free_oldest(self, oldest: int) -> None:
        """Write where the log begins from now on, flush that with everything carried forward, and free the segment.

        The mark behind it shows a later start that this was flushed. Otherwise damage of a carried record could look
        like an unfinished write until a group writes again.
        """
        wal = self._wal
        if self._announced != oldest:  # otherwise the record is there, and waited for room on a full disk
            wal.append_value(RecordType.FIRST, FirstBody(oldest + 1))
            self._announced = oldest
        wal.write_gathered(durable=True)
        wal.mark()
        wal.segments.free_segment(oldest)
        wal.segment_ids.popleft()

    # --- carrying forward ---

    def _carry(self, carrying: _Carrying) -> None:
        """Write some of the oldest segment's needed records anew at the log's end."""
        oldest, carried = carrying.segment, 0
        while carrying.needed and carried < _CARRY_STEP_BYTES:
            group, type_, index = carrying.needed.popleft()
            records = self._wal.live.groups.get(group)
            if records is None:  # the group has left this node meanwhile
                continue
            if type_ == RecordType.HARD_STATE:
                carried += self._carry_hard_state(oldest, group, records)
            elif type_ == RecordType.BASE:
                carried += self._carry_base(oldest, group, records)
            else:
                carried += self._carry_entry(carrying.handle, oldest, group, records, index)
        self._wal.write_gathered(durable=False)
        if not carrying.needed:
            self.stop()

    def _carry_hard_state(self, oldest: int, group: GroupId, records: GroupRecords) -> int:
        """Write the hard state anew if it still stands in segment `oldest`. Returns how many bytes that took."""
        position, size = records.hard_place
        state = records.hard_state
        if segment_of(position) != oldest or state is None:
            return 0
        place = self._wal.append_value(RecordType.HARD_STATE, HardStateBody.of(group, state))
        self._wal.live.place_hard_state(records, state, *place)
        return size

    def _carry_base(self, oldest: int, group: GroupId, records: GroupRecords) -> int:
        """Write the base anew if it still stands in segment `oldest`. Returns how many bytes that took."""
        position, size = records.base_place
        if segment_of(position) != oldest:
            return 0
        # Without reset: records that an earlier reset made obsolete stand in this segment or before it.
        body = BaseBody(group, records.base.term, records.base.index, False, records.snapshot)
        self._wal.live.place_base(records, body, *self._wal.append_value(RecordType.BASE, body))
        return size

    def _carry_entry(self, handle: int, oldest: int, group: GroupId, records: GroupRecords, index: LogIndex) -> int:
        """Write an entry anew if it is needed and still stands in segment `oldest`. Returns how many bytes that took.

        The log fails if the entry turns out to be damaged: only a start can have it repaired by other members.
        """
        at = index - records.base.index - 1
        if not 0 <= at < len(records.places) or segment_of(records.places[at]) != oldest:
            return 0
        wal, position, size = self._wal, records.places[at], records.sizes[at]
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
                f"{damage.what}, found when the segment was to be used again: start this node again, and the entry is "
                "repaired from the others"
            ) from error
        assert entry.index == index, f"entry {entry.index} stands where {index} was written"
        wal.live.move_entry(records, index, *wal.append_record(RecordType.FRAME, frame, frame_checksum(frame), CARRIED))
        return size

    def stop(self) -> None:
        """Close the segment that records are carried out of."""
        if self._carrying is not None:
            self._files.close(self._carrying.handle)
            self._carrying = None
