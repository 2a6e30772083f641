"""The places of all records that the log still needs, and how many bytes of them each segment holds.

A segment without needed records can be used again (`storage.recycling`).
"""

from array import array
from bisect import bisect_right
from operator import itemgetter
from typing import TypeAlias

from aegis_replication._base.ids import GroupId, LogIndex, Term
from aegis_replication.log import NOTHING, Entry, EntryId, HardState, LogWrite, SnapshotMeta
from aegis_replication.storage.records import NO_PLACE, BaseBody, Place, Position, RecordType, position_of, segment_of

NeededRecord: TypeAlias = tuple[GroupId, RecordType, LogIndex]
"""Group, type, and an entry's index: a record that must be rewritten before its segment can be reused."""

_first = itemgetter(0)


class GroupRecords:
    """The places of one group's newest hard state, of its base and of each of its entries."""

    def __init__(self) -> None:
        self.hard_state: HardState | None = None
        # The record that holds it.
        self.hard_place: Place = NO_PLACE
        # The entry before the first one held. Never decreases.
        self.base: EntryId = NOTHING
        # The newest snapshot that the log knows of.
        self.snapshot: SnapshotMeta | None = None
        # The record that names the base and the snapshot.
        self.base_place: Place = NO_PLACE
        # Position and bytes of each entry's record: item i is that of entry base.index + 1 + i. Equally long.
        self.places: array[int] = array("Q")
        self.entry_sizes: array[int] = array("L")
        # Indexes of entries that are damaged on this disk. Their segment is kept until they are repaired.
        self.damaged: set[LogIndex] = set()
        # (first index, term) of each run of entries of one term, in order.
        self.terms: list[tuple[LogIndex, Term]] = []

    @property
    def last_index(self) -> LogIndex:
        """The index of the last entry; that of the base if there is no entry."""
        return self.base.index + len(self.places)

    def term_at(self, index: LogIndex) -> Term | None:
        """Return the term of entry `index` or of the base; None if the log doesn't hold that entry."""
        if index == self.base.index:
            return self.base.term
        if not self.base.index < index <= self.last_index:
            return None
        return self.terms[bisect_right(self.terms, index, key=_first) - 1][1]

    def base_after(self, write: LogWrite) -> BaseBody | None:
        """Return the base that the log has after `write`; None if the write changes neither base nor snapshot.

        Nothing of the old log is left if it doesn't reach the snapshot's last entry, or holds that entry with another
        term (§7).
        """
        snapshot, base, reset = write.snapshot, self.base, write.reset
        if snapshot is not None:
            held = self.term_at(snapshot.index)
            reset = reset or (held is not None and held != snapshot.term)
            if reset or snapshot.index > self.last_index or not write.forget_below:
                assert snapshot.index >= base.index or not reset, (
                    f"group {write.group}: would start over at snapshot {snapshot.id}, before the log's base {base}"
                )
                base = max(base, snapshot.id)
        last = base.index if reset else max(base.index, self.last_index)
        if write.forget_below > base.index + 1:
            index = write.forget_below - 1
            term = snapshot.term if snapshot is not None and index == snapshot.index else self.term_at(index)
            assert index <= last, f"group {write.group}: would forget below {write.forget_below}, holds up to {last}"
            assert term is not None, f"group {write.group}: the term of entry {index} isn't known"
            base = EntryId(term, index)
        if self.snapshot is not None and (snapshot is None or snapshot.index < self.snapshot.index):
            snapshot = self.snapshot
        if base == self.base and snapshot == self.snapshot and not reset:
            return None
        return BaseBody(write.group, base.term, base.index, reset, snapshot)


class LiveRecords:
    """The needed records of all groups. Each record is entered here when it gets its place."""

    def __init__(self) -> None:
        self.groups: dict[GroupId, GroupRecords] = {}
        # Bytes of needed records in each segment, by its id. A segment without any isn't in the table.
        self.bytes_by_segment: dict[int, int] = {}
        # Their sum.
        self.total_bytes = 0

    def of(self, group: GroupId) -> GroupRecords:
        """Return the records of a group. A new group has none."""
        if group not in self.groups:
            self.groups[group] = GroupRecords()
        return self.groups[group]

    def forget(self, group: GroupId) -> None:
        """Count all records of a group as no longer needed."""
        if (records := self.groups.pop(group, None)) is not None:
            entry_places = zip(records.places, records.entry_sizes, strict=True)
            for place in (records.hard_place, records.base_place, *entry_places):
                self._subtract_bytes(*place)

    def _add_bytes(self, position: Position, size: int) -> None:
        """Count a record as needed."""
        segment = position >> 32
        self.bytes_by_segment[segment] = self.bytes_by_segment.get(segment, 0) + size
        self.total_bytes += size

    def _subtract_bytes(self, position: Position, size: int) -> None:
        """Count a record as no longer needed. `size` is 0 if there was none."""
        if not size:
            return
        segment = position >> 32
        left = self.bytes_by_segment[segment] - size
        assert left >= 0, f"segment {segment} would hold {left} needed bytes"
        if left:
            self.bytes_by_segment[segment] = left
        else:
            del self.bytes_by_segment[segment]
        self.total_bytes -= size

    def place_hard_state(self, records: GroupRecords, state: HardState, position: Position, size: int) -> None:
        """Enter the place of the newest hard state. The record before it is no longer needed."""
        self._subtract_bytes(*records.hard_place)
        self._add_bytes(position, size)
        records.hard_state, records.hard_place = state, (position, size)

    def place_base(self, records: GroupRecords, body: BaseBody, position: Position, size: int) -> None:
        """Enter the place of the newest base. The entries up to that base are no longer needed."""
        self._subtract_bytes(*records.base_place)
        self._add_bytes(position, size)
        records.base_place = (position, size)
        gone = len(records.places) if body.reset else min(body.index - records.base.index, len(records.places))
        for i in range(gone):
            self._subtract_bytes(records.places[i], records.entry_sizes[i])
        del records.places[:gone], records.entry_sizes[:gone]
        if records.damaged:
            records.damaged = set() if body.reset else {index for index in records.damaged if index > body.index}
        records.base, records.snapshot = EntryId(body.term, body.index), body.snapshot
        if not records.places:
            records.terms.clear()
        else:
            run = bisect_right(records.terms, body.index + 1, key=_first) - 1
            records.terms[: run + 1] = [(body.index + 1, records.terms[run][1])]

    def place_entry(self, records: GroupRecords, entry: Entry, position: Position, size: int) -> None:
        """Enter the place of a new entry. It replaces the entry of its index and all after that one."""
        index = entry.index
        if index != records.base.index + len(records.places) + 1:
            self._truncate(records, index)
        if not records.terms or records.terms[-1][1] != entry.term:
            records.terms.append((index, entry.term))
        records.places.append(position)
        records.entry_sizes.append(size)
        segment = position >> 32
        self.bytes_by_segment[segment] = self.bytes_by_segment.get(segment, 0) + size
        self.total_bytes += size

    def _truncate(self, records: GroupRecords, index: LogIndex) -> None:
        """Remove the entries at and after `index`."""
        first, last = records.base.index + 1, records.last_index
        assert first <= index <= last, f"entry {index} would leave a hole in a log that holds [{first}, {last + 1})"
        for i in range(index - first, len(records.places)):
            self._subtract_bytes(records.places[i], records.entry_sizes[i])
        del records.places[index - first :], records.entry_sizes[index - first :]
        records.damaged = {damaged for damaged in records.damaged if damaged < index}
        while records.terms and records.terms[-1][0] >= index:
            records.terms.pop()

    def move_entry(self, records: GroupRecords, index: LogIndex, position: Position, size: int) -> None:
        """Enter the new place of an entry that was rewritten, and is whole there."""
        at = index - records.base.index - 1
        self._subtract_bytes(records.places[at], records.entry_sizes[at])
        self._add_bytes(position, size)
        records.places[at], records.entry_sizes[at] = position, size
        records.damaged.discard(index)

    def has_damage_in(self, segment: int) -> bool:
        """Return whether the segment holds a live entry that is damaged."""
        return any(
            segment_of(records.places[index - records.base.index - 1]) == segment
            for records in self.groups.values()
            for index in records.damaged
        )

    def needed_in_segment(self, segment: int) -> list[NeededRecord]:
        """Return the segment's live records, group by group."""
        needed: list[NeededRecord] = []
        entry = RecordType.FRAME
        for group in sorted(self.groups):
            records = self.groups[group]
            if records.hard_place != NO_PLACE and segment_of(records.hard_place[0]) == segment:
                needed.append((group, RecordType.HARD_STATE, 0))
            if records.base_place != NO_PLACE and segment_of(records.base_place[0]) == segment:
                needed.append((group, RecordType.BASE, 0))
            low, high, first = position_of(segment, 0), position_of(segment + 1, 0), records.base.index + 1
            needed.extend((group, entry, first + i) for i, place in enumerate(records.places) if low <= place < high)
        return needed
