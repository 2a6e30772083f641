"""The snapshot files of a node. Each holds one group's state up to one entry, and each group keeps its newest.

* `<group>-<term>-<index>.snap` is complete and durable.
* `.tmp` is being written. A start removes it.
* `.part` is being received from a leader (`storage.snapshot_receiving`).

A file says nothing of the node that wrote it, so the same bytes can be sent to a peer. docs/internals/data-files.md
has its format.
"""

import contextlib
import errno
import re
from collections import deque
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping
from functools import partial

from aegis_replication import __version__
from aegis_replication._base.ids import CATALOG_GROUP, GroupId, LogIndex, NodeId, Term
from aegis_replication.errors import CorruptRecord, DiskFailed, StorageError
from aegis_replication.log import EntryId, SnapshotMeta
from aegis_replication.storage.backup_file import BackupHead
from aegis_replication.storage.files import Files, opened
from aegis_replication.storage.outvoted import write_copy
from aegis_replication.storage.snapshot_arrival import Arrival
from aegis_replication.storage.snapshot_format import (
    FORMAT_CHECKPOINT,
    FORMAT_VERSION,
    check_owner,
    pack_head,
    snapshot_name,
)
from aegis_replication.storage.snapshot_reader import SnapshotReader
from aegis_replication.storage.snapshot_receiving import FileSnapshotReceiver
from aegis_replication.storage.snapshot_writing import AppendedFile, FileSnapshotWriter, writing_snapshot

_FILE_NAME_PATTERN = re.compile(r"(\d{1,10})-(\d{1,20})-(\d{1,20})\.(snap|tmp|part)")


def _recency_sort_key(snapshot: EntryId) -> tuple[LogIndex, Term]:
    """Return the key by which snapshots of a group are sorted, the newest last."""
    return snapshot.index, snapshot.term


class FileHold:
    """A snapshot's open file. It can be read to its end even if it is deleted meanwhile."""

    def __init__(self, files: Files, path: str) -> None:
        self._files, self.path = files, path
        self._handle = files.open(path, "read")
        self.size = files.size(self._handle)

    def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes of the file at `offset`. Raises DiskFailed."""
        try:
            return self._files.pread(self._handle, size, offset)
        except OSError as error:
            raise DiskFailed(f"{self.path}: can't be read: {error}") from error

    def close(self) -> None:
        """Close the file."""
        self._files.close(self._handle)


class FileSnapshots:
    """The snapshots of all groups of one node, in one directory."""

    def __init__(self, files: Files, path: str, *, cluster: str = "") -> None:
        """Snapshots of another cluster than `cluster` are refused. "" allows any."""
        self._files, self.path, self.cluster = files, path, cluster
        # The newest snapshot of each group, and the bytes of its file.
        self._newest: dict[GroupId, SnapshotMeta] = {}
        self._sizes: dict[GroupId, int] = {}
        # Whether each group's newest snapshot is a checkpoint.
        self._checkpoints: dict[GroupId, bool] = {}
        # Damaged snapshots of groups that have no whole one. Their files are kept until there is one.
        self._damaged_snapshots: dict[GroupId, set[EntryId]] = {}
        # The snapshot that is being sent to followers, and how far its file was verified while it was read.
        self._outgoing_snapshots: dict[GroupId, tuple[EntryId, Arrival]] = {}
        # Messages about damaged snapshots that are not needed.
        self.notes: list[str] = []
        self.receiver = FileSnapshotReceiver(files, path, cluster, self.publish, self.set_as_newest)

    # --- at the start ---

    def find(self) -> dict[GroupId, SnapshotMeta]:
        """Find the newest snapshot of each group by its name, and return its meta. Changes nothing on the disk.

        Raises CorruptRecord if the head of one is damaged, and WrongIdentity if it is of another cluster or group.
        """
        for group, ids in sorted(self._list_snapshots().items()):
            self._use_as_newest(group, max(ids, key=_recency_sort_key))
        return dict(self._newest)

    def find_newest_intact(
        self, logs: Mapping[GroupId, tuple[LogIndex, LogIndex]], gone: Container[GroupId] = ()
    ) -> dict[GroupId, SnapshotMeta]:
        """Find the newest snapshot of each group that isn't damaged, and return its meta.

        `logs` has, for each group, the index of the entry before its log's first one, and that of the last one. The
        snapshots of the groups `gone` are ignored.

        A snapshot is read to its end if the node could do without it. Otherwise only its head is verified here, and the
        rest when its pieces are read. A damaged one stays on the disk until a whole one has taken its place. Raises
        CorruptRecord if the log doesn't reach as far as the damaged snapshot, so that nothing else knows its state.
        """
        for group, ids in sorted(self._list_snapshots().items()):
            if group in gone:
                continue
            begins_after, last = logs.get(group, (0, 0))
            usable = sorted((id_ for id_ in ids if id_.index >= begins_after), key=_recency_sort_key, reverse=True)
            is_in_log = begins_after == 0 and bool(usable) and last >= usable[0].index
            damage: CorruptRecord | None = None
            for snapshot in usable:
                try:
                    self._use_as_newest(group, snapshot)
                    if is_in_log or len(usable) > 1:
                        deque(self.pieces(group, snapshot), maxlen=0)
                    break
                except CorruptRecord as error:
                    self._mark_damaged(group, snapshot)
                    damage = damage or error
            if damage is None:
                continue
            if is_in_log or group in self._newest:
                self.notes.append(f"{damage.what}: not needed, the log starts before it")
            elif last < usable[0].index:
                raise damage
        return dict(self._newest)

    def _use_as_newest(self, group: GroupId, snapshot: EntryId) -> None:
        """Make a snapshot the group's newest after verifying its head and trailer. Raises what `find` raises."""
        reader = SnapshotReader(self._files, self.path_of(group, snapshot))
        reader.close()
        check_owner(
            reader.path, group=group, cluster=self.cluster, found_group=reader.group, found_cluster=reader.cluster
        )
        if reader.meta.id != snapshot:
            raise CorruptRecord(reader.path, 0, "the snapshot that the name says", f"{reader.meta.id}")
        self._newest[group], self._sizes[group] = reader.meta, reader.size
        self._checkpoints[group] = reader.is_checkpoint

    def _mark_damaged(self, group: GroupId, snapshot: EntryId) -> None:
        """Stop using a damaged snapshot. Its file is kept until there is a whole one: the state may be nowhere else."""
        self._damaged_snapshots.setdefault(group, set()).add(snapshot)
        newest = self._newest.get(group)
        if newest is not None and newest.id == snapshot:
            del self._newest[group]
            self._sizes.pop(group, None)

    def damaged_index(self, group: GroupId) -> LogIndex:
        """Return the last entry of the group's newest snapshot that was found damaged; 0 if none was."""
        return max((snapshot.index for snapshot in self._damaged_snapshots.get(group, ())), default=0)

    def _list_files(self) -> Iterator[tuple[GroupId, EntryId, str, str]]:
        """Yield the group, the snapshot, the kind and the path of each file, complete or not."""
        for match in filter(None, map(_FILE_NAME_PATTERN.fullmatch, self._files.list(self.path))):
            yield int(match[1]), EntryId(int(match[2]), int(match[3])), match[4], f"{self.path}/{match[0]}"

    def _list_snapshots(self) -> dict[GroupId, list[EntryId]]:
        """Return the complete snapshots of each group, by their names."""
        found: dict[GroupId, list[EntryId]] = {}
        for group, snapshot, kind, _ in self._list_files():
            if kind == "snap":
                found.setdefault(group, []).append(snapshot)
        return found

    def groups(self) -> list[GroupId]:
        """Return the groups that have a file here, complete or not."""
        return sorted({group for group, *_ in self._list_files()})

    def has_complete(self, group: GroupId) -> bool:
        """Return whether `group` has a complete snapshot, judging by the names of the files."""
        return group in self._list_snapshots()

    def has_durable(self, group: GroupId) -> bool:
        """Return whether `group` has a complete snapshot. If so, its name is made durable first."""
        if is_there := self.has_complete(group):
            self._files.sync_directory(self.path)
        return is_there

    def remove_leftovers(self) -> None:
        """Make the names durable that were found, and remove older snapshots and what a crash left half written.

        Call it after `find` or `find_newest_intact`. A part that was being received is kept if it is newer than the
        snapshot.
        """
        self._files.sync_directory(self.path)
        for group, snapshot, kind, path in self._list_files():
            newest = self._newest.get(group)
            is_wanted = kind == "part" and (newest is None or newest.index < snapshot.index)
            if kind != "snap" and not (is_wanted and self.receiver.adopt_partial_file(group, snapshot)):
                self._files.unlink(path)
        for group, ids in sorted(self._list_snapshots().items()):
            if (newest := self._newest.get(group)) is not None:
                # A damaged catalog stays, for `damaged_index`.
                kept = {newest.id, *(self._damaged_snapshots.get(group, ()) if group == CATALOG_GROUP else ())}
                for snapshot in ids:
                    if snapshot not in kept:
                        with contextlib.suppress(FileNotFoundError):
                            self._files.unlink(self.path_of(group, snapshot))

    def path_of(self, group: GroupId, snapshot: EntryId, kind: str = "snap") -> str:
        """Return the path of a snapshot's file. `kind` is "tmp" or "part" for an incomplete one."""
        return f"{self.path}/{snapshot_name(group, snapshot, kind)}"

    @property
    def total_bytes(self) -> int:
        """The disk usage of the newest snapshots."""
        return sum(self._sizes.values())

    # --- making and keeping ---

    def create(self, group: GroupId, meta: SnapshotMeta, *, is_checkpoint: bool = False) -> FileSnapshotWriter:
        """Begin a snapshot of this node's state. Raises DiskFailed; then nothing of it is left."""
        path = self.path_of(group, meta.id, "tmp")
        with writing_snapshot(path):
            head = pack_head(group, meta, self.cluster, FORMAT_CHECKPOINT if is_checkpoint else FORMAT_VERSION)
            enter = partial(self.set_as_newest, group, meta, is_checkpoint=is_checkpoint)
            file = AppendedFile(self._files, path)
            try:
                return FileSnapshotWriter(file, head, partial(self.publish, group, meta), enter, self.remove)
            except BaseException:
                file.drop()
                raise

    def keep(
        self, node: NodeId, group: GroupId, meta: SnapshotMeta, pieces: Iterable[bytes]
    ) -> Generator[Callable[[], object] | None]:
        """Return the steps that write a state as a backup for the operator; see `outvoted.write_copy`."""
        head = BackupHead(self.cluster, node, group, *meta.id, meta.stamp >> 16, 0, __version__)
        return write_copy(self._files, self.path, head, meta, pieces)

    def publish(self, group: GroupId, meta: SnapshotMeta, file: AppendedFile) -> None:
        """Flush a complete file, and name it durably. May be called in another thread, before `set_as_newest`."""
        file.sync()
        file.close()
        self._files.rename(file.path, self.path_of(group, meta.id))
        self._files.sync_directory(self.path)

    def set_as_newest(
        self, group: GroupId, meta: SnapshotMeta, size_bytes: int, *, is_checkpoint: bool = False
    ) -> list[str]:
        """Make a published file the group's newest, unless a newer one came first. Returns the files to `remove`."""
        before = self._newest.get(group)
        if before is not None and before.index > meta.index:
            return [self.path_of(group, meta.id)]
        self._newest[group], self._sizes[group] = meta, size_bytes
        self._checkpoints[group] = is_checkpoint
        older = {*self._damaged_snapshots.pop(group, ()), *([before.id] if before is not None else [])}
        paths = [self.path_of(group, snapshot) for snapshot in sorted(older - {meta.id})]
        return paths + self.receiver.forget_partial_file(group, meta.index)

    def remove(self, paths: Iterable[str]) -> None:
        """Delete the files that `set_as_newest` has returned. May be called in another thread."""
        for path in paths:
            with contextlib.suppress(OSError):  # the next start removes it then
                self._files.unlink(path)

    def newest(self, group: GroupId) -> SnapshotMeta | None:
        """Return the metadata of the group's newest complete snapshot; None if there is none.

        Its pieces may not have been verified yet.
        """
        return self._newest.get(group)

    def checkpoints(self) -> dict[GroupId, SnapshotMeta]:
        """Return the newest snapshot of each group for which that is a checkpoint of the disk store."""
        return {group: meta for group, meta in self._newest.items() if self._checkpoints[group]}

    def pieces(self, group: GroupId, snapshot: EntryId) -> Iterator[bytes]:
        """Yield the machine's pieces of a snapshot, verified as they are read.

        Raises CorruptRecord if it is damaged, or missing without a newer one. If there is a newer one, StorageError.
        """
        path = self.path_of(group, snapshot)
        try:
            with contextlib.closing(SnapshotReader(self._files, path)) as reader:
                yield from reader.pieces()
        except FileNotFoundError:
            if group in self._newest:
                raise StorageError(f"{path}: no such snapshot: a newer one has replaced it") from None
            raise CorruptRecord(path, 0, f"the snapshot that the log of group {group} needs", "no such file") from None
        except CorruptRecord:
            self._mark_damaged(group, snapshot)
            raise

    # --- a group that has left this node ---

    def drop(self, group: GroupId) -> None:
        """Forget a group's snapshots and delete them durably, unfinished ones too. Raises DiskFailed."""
        self.forget(group)
        self.delete_all(group)

    def forget(self, group: GroupId) -> None:
        """Stop using the snapshots of a group that has left this node, and end the transfer of one.

        None of them may be being written. Their files remain until `delete_all` is called.
        """
        for table in (self._newest, self._sizes, self._checkpoints, self._damaged_snapshots, self._outgoing_snapshots):
            table.pop(group, None)
        self.receiver.forget(group)

    def delete_all(self, group: GroupId) -> None:
        """Delete all files of a forgotten group durably. May be called in another thread. Raises DiskFailed."""
        try:
            for owner, _, _, path in self._list_files():
                if owner == group:
                    self._files.unlink(path)
            self._files.sync_directory(self.path)
        except OSError as error:
            raise DiskFailed(f"{self.path}: the snapshots of group {group} can't be deleted: {error}") from error

    # --- sending ---

    def read(self, group: GroupId, snapshot: EntryId, offset: int, size: int) -> tuple[bytes, int]:
        """Return up to `size` bytes of a snapshot's file at `offset`, and the file's size; (b"", 0) if it is gone.

        Bytes that are read in order, from the first on, are verified. Raises CorruptRecord if they are damaged; from
        then on the snapshot counts as gone. Raises StorageError if this process may open no more files; the snapshot
        can be read later then.
        """
        newest = self._newest.get(group)
        if newest is None or newest.id != snapshot:
            return b"", 0
        path = self.path_of(group, snapshot)
        try:
            with opened(self._files, path, "read") as handle:
                data, total = self._files.pread(handle, size, offset), self._files.size(handle)
        except FileNotFoundError:
            return b"", 0
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise StorageError(f"{path}: can't be opened now: {error}") from error
            self._mark_damaged(group, snapshot)
            raise CorruptRecord(path, offset, "bytes that can be read", str(error)) from error
        if offset == 0:
            self._outgoing_snapshots[group] = snapshot, Arrival(path, group, newest, total, cluster=self.cluster)
        # After a restart the first read may be from the middle. Then nothing is verified: the follower does that.
        sent, arrival = self._outgoing_snapshots.get(group, (None, None))
        if arrival is None or sent != snapshot:
            return data, total
        checked = arrival.received_bytes - offset
        if 0 <= checked < len(data) and not arrival.take(data[checked:]):
            self._mark_damaged(group, snapshot)
            raise CorruptRecord(path, arrival.verified, "what was written there", "something else")
        return data, total

    def hold(self, group: GroupId, snapshot: EntryId) -> FileHold | None:
        """Keep a snapshot's file readable until the hold is closed; None if it is gone already."""
        try:
            return FileHold(self._files, self.path_of(group, snapshot))
        except FileNotFoundError:
            return None

    def close(self) -> None:
        """Close the files of unfinished transfers. The next process can continue with them."""
        self.receiver.close()
