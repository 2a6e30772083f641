"""Opening a log: reading it, truncating a torn last write, and preparing to append.

`find_log` reads and changes nothing, so a damaged log stays as it is. `resume_log` then makes the log ready for writes.
"""

import os
from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId
from aegis_replication._base.system.terminal import quote
from aegis_replication.errors import CorruptRecord, DiskFailed, readable
from aegis_replication.log import NOTHING, HardState, LogWrite, RecoveredGroup, SnapshotMeta
from aegis_replication.storage.files import Files, is_full, opened
from aegis_replication.storage.live import LiveRecords
from aegis_replication.storage.records import NO_PLACE, BaseBody, checksum_seed, offset_of, segment_of
from aegis_replication.storage.recovery import Chain, RecoveredRecords, replay
from aegis_replication.storage.repair import write_repaired
from aegis_replication.storage.segments import RECORDS_START, SegmentFiles
from aegis_replication.storage.wal import DiskUse, Wal


class FoundLog(NamedTuple):
    """The result of reading a log, before any change."""

    segments: list[int]  # ids, ascending; those after the chain's end are prepared and hold nothing
    chain: Chain  # read to its end
    groups: dict[GroupId, RecoveredRecords]
    gone: set[GroupId]  # groups whose last record says that they have left this node


def create_log(segments: SegmentFiles) -> None:
    """Make the first segment of a new log."""
    with DiskUse(DiskFailed, segments.path, "make the first segment"):
        while not segments.prepare_step(1):
            pass


def open_chain(segments: SegmentFiles, *, read_only: bool = False) -> tuple[list[int], Chain]:
    """Return the ids of the log's segments, and its records, unread. Raises CorruptRecord if a segment is missing."""
    ids = segments.find(read_only=read_only)
    if not ids:
        raise CorruptRecord(segments.path_of(1), 0, "a log with at least one segment", "no such file")
    load = partial(segments.load, read_only=read_only)
    return ids, Chain(ids, load, checksum_seed(segments.identity.log_incarnation), segments.path_of)


def find_log(segments: SegmentFiles, *, read_only: bool = False) -> FoundLog:
    """Read the whole log and change nothing. Raises CorruptRecord for damage that the log alone can't repair."""
    try:
        ids, chain = open_chain(segments, read_only=read_only)
        replayed = replay(chain, segments.path_of)
        first = replayed.first_segment
        if ids[0] > first:
            raise CorruptRecord(segments.path_of(first), 0, f"segment {first}, the log's first", "no such file")
        replayed.check_no_gaps(segments.path_of)
    except CorruptRecord as error:
        raise with_cut_advice(error, segments) from error.__cause__
    return FoundLog(ids, chain, replayed.groups, replayed.gone - replayed.groups.keys())


def with_cut_advice(error: CorruptRecord, segments: SegmentFiles) -> CorruptRecord:
    """Add the remedy for a sole node to an error about the log, and return that error."""
    error.extend(". If this is the only node, restore a backup")
    if not segments.identity.is_sharded:
        command = f"aegis cluster recover {readable(quote(os.path.dirname(segments.path)))} --unsafe --cut-log"
        error.extend(f", or keep the writes before the damage with `{command}`")
    return error


def resume_log(
    files: Files, wal: Wal, found: FoundLog, snapshots: Mapping[GroupId, SnapshotMeta]
) -> tuple[dict[GroupId, RecoveredGroup], list[str]]:
    """Cut off an unfinished last write, durably, and make `wal` ready to append. `snapshots` are the newest on disk.

    A snapshot can be newer than the log says, if the node stopped between naming its file and writing that to the log.
    It is written to the log now. Returns the groups, and a message for each record that was repaired.
    """
    with wal.disk_error_guard("cut off the unfinished last write"):
        notes = write_repaired(files, [*wal.segments.damage.values(), *found.chain.damage])
        cut_unfinished_write(files, wal.segments, found.chain)
        wal.resume_after_chain(found.chain, found.segments)
    groups = {group: _enter_group(wal.live, group, records) for group, records in sorted(found.groups.items())}
    for group, records in wal.live.groups.items():
        on_disk, named = snapshots.get(group), records.snapshot
        if named is not None and records.base.index <= (on_disk.index if on_disk else 0) < named.index:
            # The snapshot that the log names is gone, and isn't needed: the log reaches back before it.
            records.snapshot = groups[group].snapshot = on_disk
    _write_newer_snapshots(wal, snapshots, groups)
    return groups, notes


def cut_unfinished_write(files: Files, segments: SegmentFiles, chain: Chain) -> None:
    """Zero the bytes from the log's end up to the last header that could be taken for a record, durably.

    If such a record stayed, it could seem to follow once the gap before it is written again.
    """
    first, start = segment_of(chain.end), offset_of(chain.end)
    ends: dict[int, int] = {}
    for header in chain.leftover_headers:
        ends[header.segment] = max(ends.get(header.segment, 0), header.end)
    for segment, end in sorted(ends.items()):
        begin = start if segment == first else RECORDS_START
        with opened(files, segments.path_of(segment), "write") as handle:
            files.pwritev(handle, (bytes(end - begin),), begin)
            files.sync(handle)
    if first not in ends and any(chain.bytes_at_end):
        _erase_torn_header(files, segments, chain)


def _erase_torn_header(files: Files, segments: SegmentFiles, chain: Chain) -> None:
    """Zero what may be part of a header at the log's end, durably.

    Headers for one position begin alike, so a second torn write could supply the sector that the first one has lost.
    """
    with opened(files, segments.path_of(segment_of(chain.end)), "write") as handle:
        try:
            files.pwritev(handle, (bytes(len(chain.bytes_at_end)),), offset_of(chain.end))
        except OSError as error:
            # A recycled segment has such bytes after a clean stop too, and must open on a full copy-on-write disk.
            if not is_full(error):
                raise
        files.sync(handle)


def _enter_group(live: LiveRecords, group: GroupId, found: RecoveredRecords) -> RecoveredGroup:
    """Enter the places of a group's records in `live`, and return what a node needs of the group."""
    records = live.of(group)
    if found.hard_state is not None:
        live.place_hard_state(records, found.hard_state, *found.hard_place)
    if found.base_place != NO_PLACE:
        body = BaseBody(group, found.base.term, found.base.index, True, found.snapshot)
        live.place_base(records, body, *found.base_place)
    group_found = found.as_group()
    for entry in group_found.entries:
        live.place_entry(records, *found.entries[entry.index])
    records.damaged.update(found.damaged)
    return group_found


def _write_newer_snapshots(
    wal: Wal, snapshots: Mapping[GroupId, SnapshotMeta], groups: dict[GroupId, RecoveredGroup]
) -> None:
    """Write those of `snapshots` to the log that are newer than it says, and correct `groups` by them."""
    writes = []
    for group_id, meta in sorted(snapshots.items()):
        held = wal.live.of(group_id).snapshot
        if held is None or held.index < meta.index:
            group, state = groups.setdefault(group_id, RecoveredGroup(HardState(), NOTHING, [])), None
            if group.hard_state.term < meta.term:
                # A leader's snapshot brings its term with it, in one write. That write is missing, and no vote can have
                # been given in this term before it was durable (Figure 2).
                group.hard_state = state = replace(group.hard_state, term=meta.term, voted_for=None)
            writes.append(LogWrite(group_id, 0, state, snapshot=meta))
    if writes:
        wal.write(writes, durable=True)
    for write in writes:
        group, records = groups[write.group], wal.live.of(write.group)
        kept = len(records.places)
        group.entries = group.entries[len(group.entries) - kept :]
        group.base, group.snapshot, group.damaged = records.base, records.snapshot, tuple(sorted(records.damaged))
