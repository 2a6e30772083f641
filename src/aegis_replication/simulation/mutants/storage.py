"""Mutants of flushing, recovering and repairing the log and snapshots."""

from collections.abc import Iterator, Sequence
from typing import Any

from aegis_replication._base.ids import GroupId, LogIndex
from aegis_replication._core.consensus import repair, voting
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.replica import replica
from aegis_replication._core.replica.restoring import MachineStart
from aegis_replication.errors import CorruptRecord, DiskFull
from aegis_replication.log import NOTHING, Entry, EntryId, RecoveredGroup, ReplicatedLog
from aegis_replication.log.damage import Stage
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead
from aegis_replication.state_machine.base import Machine
from aegis_replication.storage import records as record_format
from aegis_replication.storage import recovery, wal_opening
from aegis_replication.storage.files import Files
from aegis_replication.storage.live import GroupRecords
from aegis_replication.storage.records import Header, Position
from aegis_replication.storage.recycling import Recycler
from aegis_replication.storage.segments import SegmentFiles
from aegis_replication.storage.snapshot_format import PIECE, TRAILER_BYTES
from aegis_replication.storage.snapshot_reader import SnapshotReader
from aegis_replication.storage.snapshot_writing import AppendedFile
from aegis_replication.storage.snapshots import FileSnapshots
from aegis_replication.storage.wal import Wal


def _write_plainly(write_gathered: Any, wal: Wal, *, durable: bool) -> None:
    """Report writes as durable without flushing them."""
    write_gathered(wal, durable=False)
    if durable:
        wal._mark_flushed(wal.end)


def _retry_failed_flush(write_gathered: Any, wal: Wal, *, durable: bool) -> None:
    """Retry a failed flush. The retry falsely succeeds, because the system has marked the lost pages clean."""
    try:
        write_gathered(wal, durable=durable)
    except OSError:
        wal._unflushed_segments.update({segment: wal.end for segment, _, _ in wal._unwritten})
        wal._unwritten.clear()
        wal._unflushed_segments[wal.current] = wal.end
        wal._sync()


def _ignore_disk_full_error(write_gathered: Any, wal: Wal, *, durable: bool) -> None:
    """Discard writes that fail on a full disk, and report them as durable."""
    try:
        write_gathered(wal, durable=durable)
    except DiskFull:
        wal._unwritten.clear()
        wal._mark_flushed(wal.end)


def _never_regain_disk_space(wal: Wal) -> None:
    raise DiskFull("the disk was full once")


def _treat_damage_as_torn_write(end: Position, leftovers: Sequence[Header]) -> Header | None:
    return None


def _treat_torn_write_as_damage(end: Position, leftovers: Sequence[Header]) -> Header | None:
    return leftovers[0] if leftovers else None


def _follow_anything(header: Header, previous: int | None) -> bool:
    return True


def _keep_torn_tail(files: Files, segments: SegmentFiles, chain: recovery.Chain) -> None:
    pass


def _in_any_segment(of_segment: int, of_offset: int, segment: int, offset: int) -> bool:
    return of_offset == offset


def _lose_vote_on_recycling(recycler: Recycler, oldest: int, group: GroupId, records: GroupRecords) -> int:
    position, size = records.hard_place
    state = records.hard_state
    if position >> 32 != oldest or state is None:
        return 0
    live = recycler._wal.live
    live._subtract_bytes(position, size)
    records.hard_place = record_format.NO_PLACE
    return size


def _lose_entries_on_recycling(
    recycler: Recycler, handle: int, oldest: int, group: GroupId, records: GroupRecords, index: int
) -> int:
    at = index - records.base.index - 1
    if not 0 <= at < len(records.places) or records.places[at] >> 32 != oldest:
        return 0
    recycler._wal.live.move_entry(records, index, recycler._wal.end, records.entry_sizes[at])
    return records.entry_sizes[at]


def _starve_recycling(free_oldest: Any, recycler: Recycler) -> bool:
    return not recycler._wal.is_flushing_in_background and free_oldest(recycler)


def _recycle_before_flush_ends(flush_to: Any, recycler: Recycler, end: Position) -> bool:
    flush_to(recycler, end)
    return True


class _WithoutDirectorySync:
    """Files whose names are never flushed."""

    def __init__(self, files: Files) -> None:
        self._files = files

    def __getattr__(self, name: str) -> Any:
        return getattr(self._files, name)

    def sync_directory(self, path: str) -> None:
        pass


def _skip_snapshot_directory_sync(publish: Any, snapshots: FileSnapshots, *arguments: Any) -> None:
    files = snapshots._files
    snapshots._files = _WithoutDirectorySync(files)
    try:
        publish(snapshots, *arguments)
    finally:
        snapshots._files = files


def _count_damaged_as_durable(log: ReplicatedLog) -> None:
    log.durable = log._written_index


def _lead_with_damaged_log(state: ReplicaState) -> bool:
    return state.config.priority > 0 and state.configurations.may_vote(state.node)


def _lead_with_damaged_snapshot(state: ReplicaState) -> bool:
    return not state.log.is_damaged and _lead_with_damaged_log(state)


def _skip_snapshot_checksums(reader: SnapshotReader) -> Iterator[bytes]:
    offset, end = len(reader._head), reader.size - TRAILER_BYTES
    while offset < end:
        size, _ = PIECE.unpack(reader._read(PIECE.size, offset))
        yield reader._read(size, offset + PIECE.size)
        offset += PIECE.size + size


def _use_damaged_snapshot(
    stand: Any, machine: Machine, group: GroupId, recovered: RecoveredGroup, pieces: Any, size_bytes: int
) -> Any:
    try:
        return stand(machine, group, recovered, pieces, size_bytes)
    except CorruptRecord:
        return MachineStart(recovered.snapshot.id if recovered.snapshot is not None else NOTHING)


def _is_entry_missing(log: ReplicatedLog, index: LogIndex) -> bool:
    return log.damage.stages.get(index) is Stage.MISSING


def _has_that_index(log: ReplicatedLog, entry: EntryId) -> bool:
    return log.first <= entry.index <= log.last_index and not _is_entry_missing(log, entry.index)


def _take_any(repair: Any, log: ReplicatedLog, entry: Entry) -> Any:
    if _is_entry_missing(log, entry.index):
        log._entries[entry.index - log.first] = entry
    return repair(log, entry)


STORAGE_MUTANTS = (
    Mutant("log_not_flushed", "the log is written and not flushed", (around(Wal, "write_buffered", _write_plainly),)),
    Mutant(
        "failed_flush_repeated",
        "a flush that failed is tried again, instead of stopping the node",
        (around(Wal, "write_buffered", _retry_failed_flush),),
    ),
    Mutant(
        "written_without_room",
        "a write that failed on a full disk counts as written",
        (around(Wal, "write_buffered", _ignore_disk_full_error),),
    ),
    Mutant(
        "full_for_ever",
        "a full disk is never checked for free space again",
        (instead(Wal, "regain_space", _never_regain_disk_space),),
    ),
    Mutant(
        "damage_taken_for_torn",
        "any bad record ends the log, also one that was flushed",
        (instead(recovery, "proof_of_flush", _treat_damage_as_torn_write),),
    ),
    Mutant(
        "torn_taken_for_damage",
        "a bad record counts as damage as soon as a good one follows it",
        (instead(recovery, "proof_of_flush", _treat_torn_write_as_damage),),
    ),
    Mutant(
        "torn_record_believed",
        "a record counts as soon as its header is whole",
        (instead(recovery, "body_fault", lambda header, data: None),),
    ),
    Mutant(
        "tail_not_cut",
        "data past the log's end after a crash is left in place",
        (instead(wal_opening, "cut_unfinished_write", _keep_torn_tail),),
    ),
    Mutant(
        "tail_believed",
        "data past the log's end is left in place, and records don't say which one they were written after",
        (instead(wal_opening, "cut_unfinished_write", _keep_torn_tail), instead(recovery, "follows", _follow_anything)),
    ),
    Mutant(
        "old_segment_believed",
        "records of a segment's earlier life are taken for part of the log",
        (instead(record_format, "is_in_place", _in_any_segment), instead(recovery, "follows", _follow_anything)),
    ),
    Mutant(
        "vote_not_carried",
        "a segment is used again although the newest term and vote lie in it",
        (instead(Recycler, "_rewrite_hard_state", _lose_vote_on_recycling),),
    ),
    Mutant(
        "entries_not_carried",
        "a segment is used again although entries without a snapshot lie in it",
        (instead(Recycler, "_rewrite_entry", _lose_entries_on_recycling),),
    ),
    Mutant(
        "freed_before_flush",
        "a segment is used again before what was carried out of it is flushed",
        (instead(Recycler, "_log_segment_obsolete", lambda recycler, oldest: True),),
    ),
    Mutant(
        "freed_during_flush",
        "a segment is freed before the background flush of its carried records has ended",
        (around(Recycler, "_flush_to", _recycle_before_flush_ends),),
    ),
    Mutant(
        "recycling_starved",
        "no segment is freed while background flushes follow each other without a pause",
        (around(Recycler, "_free_oldest", _starve_recycling),),
    ),
    Mutant(
        "recycling_outrun",
        "a step of recycling does the same work however much was written",
        (instead(Recycler, "_catch_up", lambda recycler, start, end: None),),
    ),
    Mutant(
        "snapshot_not_flushed",
        "the log is cut although the snapshot's bytes are not flushed",
        (instead(AppendedFile, "sync", lambda file: None),),
    ),
    Mutant(
        "snapshot_name_not_flushed",
        "the log is cut although the snapshot's name is not flushed",
        (around(FileSnapshots, "publish", _skip_snapshot_directory_sync),),
    ),
    Mutant(
        "damaged_node_leads",
        "a node stands for election although entries of its log are damaged",
        (instead(voting, "may_lead", _lead_with_damaged_log),),
    ),
    Mutant(
        "damaged_entry_counts",
        "a damaged entry is acknowledged and applied as if it were whole",
        (instead(ReplicatedLog, "_update_durable", _count_damaged_as_durable),),
    ),
    Mutant(
        "node_without_state_leads",
        "a node stands for election although its snapshot is damaged",
        (instead(voting, "may_lead", _lead_with_damaged_snapshot),),
    ),
    Mutant(
        "damaged_snapshot_believed",
        "the pieces of a snapshot are taken as they are read",
        (instead(SnapshotReader, "pieces", _skip_snapshot_checksums),),
    ),
    Mutant(
        "damaged_state_used",
        "a node whose snapshot is damaged goes on with what could be read of it",
        (around(replica, "restore_machine", _use_damaged_snapshot),),
    ),
    Mutant(
        "repaired_by_another_entry",
        "a damaged entry is replaced by whatever another node holds at its index",
        (instead(ReplicatedLog, "has_whole", _has_that_index), around(ReplicatedLog, "repair", _take_any)),
    ),
    Mutant(
        "older_program_asked",
        "a damaged node also asks members whose program ends the connection for it",
        (instead(repair, "FORMAT_NEEDED", 1),),
    ),
)
