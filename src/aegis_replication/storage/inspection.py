"""Reading a stopped node's data directory without changing it, for `aegis wal`, `aegis snapshot` and other tools."""

import os
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, suppress
from typing import Final

import msgspec

from aegis_replication._base.ids import DATA_GROUP, GroupId, LogIndex, Term
from aegis_replication.errors import AegisError, CorruptRecord, WrongIdentity
from aegis_replication.log import NOTHING, Entry, HardState, Kind, RecoveredGroup, SnapshotMeta, read_frame_header
from aegis_replication.storage._disk_store.opening import full_pieces
from aegis_replication.storage.directory import LOG_NAME, SNAPSHOTS_NAME, known_identity, storage_errors, take_lock
from aegis_replication.storage.files import Files, RealFiles
from aegis_replication.storage.records import (
    CARRIED,
    BaseBody,
    FirstBody,
    GoneBody,
    HardStateBody,
    RecordType,
    offset_of,
    segment_of,
    show_position,
)
from aegis_replication.storage.recovery import ChainRecord, decode_record
from aegis_replication.storage.segments import SEGMENT_BYTES, SegmentFiles
from aegis_replication.storage.snapshot_reader import SnapshotReader
from aegis_replication.storage.snapshots import FileSnapshots
from aegis_replication.storage.wal_opening import FoundLog, find_log, open_chain, with_cut_advice


class RecordView(msgspec.Struct, frozen=True):
    """One record of the log, for display. Fields that don't apply to its type are 0 or empty."""

    position: str  # "segment:offset", as in the segment's file name and byte
    type: str
    group: GroupId = 0
    term: Term = 0
    index: LogIndex = 0
    kind: str = ""  # of an entry
    count: int = 0  # commands of an entry
    bytes: int = 0  # of the whole record
    flushed_before: str = ""
    carried: bool = False
    detail: str = ""


class SnapshotView(msgspec.Struct, frozen=True):
    """A snapshot file whose head and trailer are right."""

    group: GroupId
    path: str
    meta: SnapshotMeta
    size_bytes: int
    piece_count: int


class Finding(msgspec.Struct, frozen=True):
    """A place in a file that isn't as a clean stop leaves it."""

    severity: str  # TORN, DAMAGE or HEALED
    path: str
    offset: int
    message: str


TORN: Final = "torn"  # an unfinished last write, which the next start cuts off
DAMAGE: Final = "damage"  # bytes that aren't what was written
HEALED: Final = "healed"  # damage that doesn't matter: the entry is whole elsewhere, or isn't needed


class Inspection:
    """An open data directory, for a `with` block. No node can start on it until the block ends."""

    def __init__(self, path: str | os.PathLike[str], *, files: Files | None = None) -> None:
        """Raises DirectoryInUse while a node runs on it, and StorageError if it isn't a data directory."""
        self.path, self._files = os.fspath(path), files or RealFiles()
        with ExitStack() as stack, storage_errors(self.path):
            with suppress(FileNotFoundError):  # no directory, or a copy without the lock file: no node uses it
                stack.callback(self._files.close, take_lock(self._files, self.path, shared=True))
            self.identity = identity = known_identity(self._files, self.path)
            self._lock = stack.pop_all()
        self._segments = SegmentFiles(self._files, f"{self.path}/{LOG_NAME}", identity, SEGMENT_BYTES)
        self._snapshots = FileSnapshots(self._files, f"{self.path}/{SNAPSHOTS_NAME}")

    def __enter__(self) -> Inspection:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Unlock the directory."""
        self._lock.close()

    # --- the log ---

    def records(self) -> Iterator[RecordView]:
        """Yield the log's records in order, up to its end or the first damaged one. `verify` tells these apart."""
        with storage_errors(self.path):
            for record in open_chain(self._segments, read_only=True)[1]:
                yield view(record)

    def verify(self) -> list[Finding]:
        """Check every record, group and snapshot, and return what is wrong."""
        findings: list[Finding] = []
        with storage_errors(self.path):
            of_snapshots, whole = self._verify_snapshots()
            try:
                replayed = find_log(self._segments, read_only=True)
                self._verify_log(replayed, findings, whole)
                if not of_snapshots:  # a damaged snapshot isn't also missing
                    self._check_snapshots_exist(replayed, whole)
            except AegisError as error:
                findings.append(_damage(error, self._segments.path))
        return findings + of_snapshots

    def _verify_log(self, replayed: FoundLog, findings: list[Finding], whole: Mapping[GroupId, SnapshotMeta]) -> None:
        """Check every record, and add to `findings`. `whole` has each group's newest snapshot that isn't damaged."""
        chain = replayed.chain
        lost = {
            (self._segments.path_of(segment_of(position)), offset_of(position)): (group, index)
            for group, records in replayed.groups.items()
            for index, position in records.damaged.items()
        }
        for each in (*self._segments.damage.values(), *chain.damage):
            severity, what = DAMAGE, "the original bytes are known, and are restored at the next start"
            if not each.is_whole:
                severity = HEALED
                what = "an intact copy of the entry follows later in the log, or the entry is no longer needed"
            if (entry := lost.get((each.path, each.offset))) is not None:
                group, index = entry
                snapshot = whole.get(group)
                if snapshot is not None and index <= snapshot.index:
                    what = f"entry {index} of group {group} isn't needed: the snapshot up to {snapshot.id} is intact"
                else:
                    severity = DAMAGE
                    what = f"entry {index} of group {group} is damaged: the node fetches it from the other members"
            findings.append(
                Finding(severity, each.path, each.offset, f"expected {each.expected}, found {each.found}; {what}")
            )
        if chain.leftover_headers:
            path, offset = self._segments.path_of(segment_of(chain.end)), offset_of(chain.end)
            text = f"the log ends here; {len(chain.leftover_headers)} records of unfinished writes follow"
            findings.append(Finding(TORN, path, offset, text))

    def _check_snapshots_exist(self, replayed: FoundLog, newest: Mapping[GroupId, SnapshotMeta]) -> None:
        """Raise CorruptRecord if a group's log begins after its snapshot in `newest`."""
        for group, records in sorted(replayed.groups.items()):
            if records.base.index > (newest[group].index if group in newest else 0):
                needed = records.snapshot.id if records.snapshot is not None else records.base
                path = self._snapshots.path_of(group, needed)
                raise CorruptRecord(path, 0, f"the snapshot that the log of group {group} needs", "no such file")

    def _verify_snapshots(self) -> tuple[list[Finding], dict[GroupId, SnapshotMeta]]:
        """Read every snapshot. Returns what is wrong, and each group's newest snapshot that isn't damaged."""
        findings: list[Finding] = []
        whole: dict[GroupId, SnapshotMeta] = {}
        for name in self._files.list(self._snapshots.path):
            path = f"{self._snapshots.path}/{name}"
            if not name.endswith(".snap"):
                continue
            try:
                with closing(SnapshotReader(self._files, path)) as reader:
                    deque(reader.pieces(), maxlen=0)
            except AegisError as error:
                findings.append(_damage(error, path))
            else:
                if reader.group not in whole or whole[reader.group].index < reader.meta.index:
                    whole[reader.group] = reader.meta
        return findings or self._verify_store(), whole

    def _verify_store(self) -> list[Finding]:
        """Read all rows that checkpoints refer to, and return the first damage."""
        try:
            self._snapshots.find()
            for group, meta in self._snapshots.checkpoints().items():
                deque(full_pieces(self._snapshots, group, meta.id), maxlen=0)
        except (CorruptRecord, WrongIdentity) as error:
            return [_damage(error, self._snapshots.path)]
        return []

    # --- groups ---

    def groups(self) -> dict[GroupId, RecoveredGroup]:
        """Return what a node would start with. Raises CorruptRecord if a part that it needs is damaged."""
        found: dict[GroupId, RecoveredGroup] = {}
        with storage_errors(self.path):
            replayed = find_log(self._segments, read_only=True)
            newest = self._needed_snapshots(replayed)
            self._check_snapshots_exist(replayed, newest)
            for group, records in sorted(replayed.groups.items()):
                found[group] = records.as_group()
                found[group].snapshot = snapshot = newest.get(group)
                for index, position in sorted(records.damaged.items()):
                    if snapshot is None or index > snapshot.index:
                        path, offset = self._segments.path_of(segment_of(position)), offset_of(position)
                        expected = f"entry {index} of group {group}, intact"
                        error = CorruptRecord(path, offset, expected, "a damaged payload")
                        raise with_cut_advice(error, self._segments)
            for group, meta in sorted(newest.items()):  # the node may have stopped before it wrote one to the log
                held = found.setdefault(group, RecoveredGroup(HardState(), NOTHING, [], meta))
                at = meta.index - held.base.index  # as in LiveRecords.base_after: a log without that entry is dropped
                if at > len(held.entries) or (at > 0 and held.entries[at - 1].term != meta.term):
                    held.base, held.entries, held.damaged = meta.id, [], ()
                if held.hard_state.term < meta.term:
                    held.hard_state = HardState(meta.term, None, held.hard_state.origin)
        return found

    def _needed_snapshots(self, replayed: FoundLog) -> dict[GroupId, SnapshotMeta]:
        """Return each group's newest snapshot, verified. Without shards, a complete log replaces a damaged one."""

        def verified(found: Mapping[GroupId, SnapshotMeta]) -> dict[GroupId, SnapshotMeta]:
            """Read and return the snapshots, apart from those of freed groups, which a start deletes."""
            needed = {group: meta for group, meta in found.items() if group not in replayed.gone}
            for group, meta in needed.items():
                deque(full_pieces(self._snapshots, group, meta.id), maxlen=0)
            return needed

        try:
            return verified(self._snapshots.find())
        except CorruptRecord as error:
            log = None if self.identity.is_sharded else replayed.groups.get(DATA_GROUP)
            # A snapshot that the log doesn't name may be a leader's, and supersede the log.
            spare = log.snapshot if log is not None and log.base.index == 0 else None
            if spare is None or error.path != self._snapshots.path_of(DATA_GROUP, spare.id):
                raise
        logs = {group: (records.base.index, records.highest) for group, records in replayed.groups.items()}
        return verified(self._snapshots.find_newest_intact(logs, replayed.gone))

    # --- snapshots ---

    def has_snapshot(self, group: GroupId) -> bool:
        """Return whether `group` has a snapshot, intact or not."""
        with storage_errors(self.path):
            return self._snapshots.has_complete(group)

    def snapshots(self) -> list[SnapshotView]:
        """Return the newest snapshot of each group. Raises CorruptRecord if the head of one is damaged."""
        views = []
        with storage_errors(self.path):
            for group, meta in sorted(self._snapshots.find().items()):
                reader = SnapshotReader(self._files, self._snapshots.path_of(group, meta.id))
                reader.close()
                views.append(SnapshotView(group, reader.path, meta, reader.size, reader.piece_count))
        return views

    def pieces(self, snapshot: SnapshotView) -> Iterator[bytes]:
        """Return the machine's pieces of a snapshot. Reading a damaged one raises CorruptRecord."""
        return full_pieces(self._snapshots, snapshot.group, snapshot.meta.id)


def _damage(error: AegisError, path: str) -> Finding:
    """Return the finding for an error in reading `path`. A CorruptRecord names its own place."""
    if isinstance(error, CorruptRecord):
        return Finding(DAMAGE, error.path, error.offset, f"expected {error.expected}, found {error.found}")
    return Finding(DAMAGE, path, 0, str(error))


def view(record: ChainRecord) -> RecordView:
    """Return a record in a form for display."""
    header, value = record.header, decode_record(record)
    shown = RecordView(
        position=show_position(record.position),
        type=RecordType(header.type).name.lower(),
        bytes=record.size,
        flushed_before=show_position(header.flushed_before),
        carried=bool(header.flags & CARRIED),
    )
    replace = msgspec.structs.replace
    if isinstance(value, Entry):
        group, kind = read_frame_header(value.frame).group, Kind(value.kind).name.lower()
        shown = replace(shown, group=group, term=value.term, index=value.index, kind=kind, count=value.count)
        return replace(shown, detail="its payload is damaged") if record.is_damaged else shown
    if isinstance(value, HardStateBody):
        origin = f", origin {value.origin:016x}" if value.origin else ""
        detail = f"voted for {value.voted_for or 'nobody'}{origin}"
        return replace(shown, group=value.group, term=value.term, detail=detail)
    if isinstance(value, BaseBody):
        detail = f"snapshot {value.snapshot.term}:{value.snapshot.index}" if value.snapshot else "no snapshot"
        detail += ", all before it is gone" if value.reset else ""
        return replace(shown, group=value.group, term=value.term, index=value.index, detail=detail)
    if isinstance(value, FirstBody):
        return replace(shown, detail=f"the log begins with segment {value.segment}")
    if isinstance(value, GoneBody):
        return replace(shown, group=value.group, detail="the group has left this node")
    return shown
