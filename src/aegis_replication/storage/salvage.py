"""Salvaging a damaged log: reading its intact records, and writing a new log beside it.

The new log's segments follow the old ones after a gap in their ids, so no node starts until all old ones have been
removed. Reading both logs together, or one with any part of the other, finds the same entries. An interrupted salvage
can therefore be repeated.
"""

from collections.abc import Iterator, Mapping
from contextlib import closing, suppress

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import CorruptRecord
from aegis_replication.log import NOTHING, HardState, RecoveredGroup, SnapshotMeta, frame_checksum
from aegis_replication.storage.files import Files
from aegis_replication.storage.records import (
    CARRIED,
    HEADER_BYTES,
    BaseBody,
    FirstBody,
    HardStateBody,
    RecordType,
    body_fault,
    checksum_seed,
)
from aegis_replication.storage.recovery import Chain, ChainRecord, RecoveredRecords, Replay, decode_record
from aegis_replication.storage.segments import SegmentFiles
from aegis_replication.storage.wal import Wal


def read_intact_records(segments: SegmentFiles) -> Replay:
    """Return the state of all groups from the intact records. Their entries have gaps where the log is damaged.

    Records after the damage count too: a snapshot may cover the damaged entries, and recycling moves old entries
    behind newer ones.
    """
    found = Replay()
    for segment in segments.ids():
        for record in _intact_records(segments, segment):
            found.apply(record, decode_record(record))
    return found


def _intact_records(segments: SegmentFiles, segment: int) -> Iterator[ChainRecord]:
    """Yield the records of one segment that are intact, or that a start would reconstruct."""
    data = segments.load_readable(segment)
    chain = _chain_of(segments, segment, data)
    with suppress(CorruptRecord):  # the log continues in the next segment
        yield from (record for record in chain if not record.is_damaged)
    for header in chain.leftover_headers:
        if body_fault(header, data) is None:
            start = header.offset + HEADER_BYTES
            yield ChainRecord(header, data[start : start + header.body_bytes])


def _chain_of(segments: SegmentFiles, segment: int, data: bytes) -> Chain:
    """Return the unread chain of one segment, whose content is `data`."""
    return Chain([segment], lambda _: data, checksum_seed(segments.identity.log_incarnation), segments.path_of)


def until_first_gap(records: RecoveredRecords, snapshot: SnapshotMeta | None) -> RecoveredGroup:
    """Return a group with its snapshot, and the entries that follow it without a gap."""
    last = NOTHING if snapshot is None else snapshot.id
    group = RecoveredGroup(records.hard_state or HardState(), last, [], snapshot)
    # An entry of an earlier term had been replaced, by a record that is lost.
    while (found := records.entries.get(last.index + 1)) and found[0].term >= last.term:
        group.entries.append(found[0])
        last = found[0].id
    if group.hard_state.term < last.term:
        group.hard_state = HardState(last.term)
    return group


def write_new_log(files: Files, old: SegmentFiles, groups: Mapping[GroupId, RecoveredGroup]) -> None:
    """Durably write `groups` as a complete log, in the directory of the segments `old`. Raises DiskFull."""
    first = old.ids()[-1] + 2
    with closing(Wal(files, old.path, old.identity, old.segment_bytes)) as wal:
        wal.segments.remove_half_filled()
        wal.segments.prepare_now(first)
        wal.resume_after_chain(_chain_of(old, first, b""), [first])
        wal.append_value(RecordType.FIRST, FirstBody(first))
        for number, group in groups.items():
            if group.snapshot is not None:
                wal.append_value(RecordType.BASE, BaseBody(number, *group.base, False, group.snapshot))
            for entry in group.entries:  # carried, so that an unfinished new log truncates nothing in the old one
                wal.append_record(RecordType.FRAME, entry.frame, frame_checksum(entry.frame), CARRIED)
        wal.write((), durable=True)
        # Last, because a hard state replaces the old cluster id. A repeated cut must find that id in an entry.
        for number, group in groups.items():
            wal.append_value(RecordType.HARD_STATE, HardStateBody.of(number, group.hard_state))
        wal.write((), durable=True)
        wal.write_mark()
