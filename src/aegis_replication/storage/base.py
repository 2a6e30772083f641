"""The storage protocols, implemented by data directories and by in-memory storage."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, Protocol, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.protocol.status import StorageStats as StorageStats
from aegis_replication.errors import DiskFailed
from aegis_replication.log import EntryId, LogWrite, RecoveredGroup, SnapshotMeta
from aegis_replication.storage.flush_policy import FlushPolicy

FORMAT_VERSION = 4
"""The newest format of data directories that this program knows. It opens all earlier ones, and refuses later ones.

A directory has the lowest format that can hold its content, so that an earlier program can still be started on it.
"""
FORMAT_FIRST = 1
FORMAT_RENEWED = 2  # adds `Identity.first_incarnation`
FORMAT_SHARDED = 3  # of a sharded cluster: a catalog instead of group 1, and GONE records
FORMAT_OBJECTS = 4  # from the node's first object on: adds its own group, and `Identity.was_sharded`

StoreKind: TypeAlias = Literal["auto", "memory", "disk"]
"""Where a node keeps its keys and values. "auto" is the store that its directory has, and memory for a new one."""


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """The owner and format of a data directory. Only a recovery, the first object and sharding change it."""

    cluster: str
    node: NodeId
    incarnation: int  # 64 random bits, drawn when the directory is made
    format_version: int = FORMAT_FIRST
    joins: bool = False  # created to join a cluster: its node never bootstraps one
    first_incarnation: int = 0  # the incarnation before a recovery, which the log still carries; 0: there was none
    was_sharded: bool = False  # the format was FORMAT_SHARDED before it rose

    @property
    def is_sharded(self) -> bool:
        """Whether the directory belongs to a node of a sharded cluster."""
        return self.format_version == FORMAT_SHARDED or self.was_sharded

    def with_objects(self) -> "Identity":
        """Return the identity in the format that may hold objects, which releases without objects refuse to open."""
        return msgspec.structs.replace(self, format_version=FORMAT_OBJECTS, was_sharded=self.is_sharded)

    def with_shards(self) -> "Identity":
        """Return the identity after the directory's conversion to shards."""
        has_objects = self.format_version >= FORMAT_OBJECTS
        return msgspec.structs.replace(
            self, format_version=max(self.format_version, FORMAT_SHARDED), was_sharded=has_objects
        )

    @property
    def log_incarnation(self) -> int:
        """The incarnation in segments and records, by which those of another directory are recognised."""
        return self.first_incarnation or self.incarnation

    def is_half_recovered(self, incarnations: Mapping[NodeId, int]) -> bool:
        """Whether a recovery has renewed this directory, and the `incarnations` in its log are still the old ones."""
        return bool(self.first_incarnation) and incarnations.get(self.node, self.incarnation) != self.incarnation

    def with_new_incarnation(self, incarnation: int) -> "Identity":
        """Return the identity with a new incarnation, so that former peers treat the node as a different one.

        The log keeps the first incarnation. A release that doesn't know that field would attribute the log to another
        directory, so the format is raised to make such a release refuse the directory.
        """
        return msgspec.structs.replace(
            self,
            incarnation=incarnation,
            format_version=max(self.format_version, FORMAT_RENEWED),
            joins=False,
            first_incarnation=self.log_incarnation,
        )


class SnapshotWriter(Protocol):
    """A snapshot that is being written under a temporary name."""

    def write(self, piece: bytes) -> None:
        """Append one piece of the machine's state. A restore gets the same pieces back. Raises DiskFailed."""

    def flush(self, evicts: bool = False) -> None:
        """Flush what was written so far, so that `publish` takes less time. May be called in another thread.

        `evicts` frees its page cache for the next writes. In a virtual machine, new pages can cost ten times as much.
        """

    def publish(self) -> int:
        """Make the complete snapshot durable under its name, and return its size in bytes.

        May be called in another thread; `enter` comes next.
        """

    def set_as_newest(self) -> Sequence[str]:
        """Make the published snapshot the group's newest. Returns files for `SnapshotStore.remove`."""

    def finish(self) -> int:
        """Call `publish`, `enter` and `SnapshotStore.remove`, and return the size in bytes."""

    def abort(self) -> None:
        """Remove what was written."""


class SnapshotHold(Protocol):
    """A snapshot's file that stays readable until it is closed, even after a newer snapshot has replaced it."""

    @property
    def size(self) -> int:
        """The file's length in bytes."""

    def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes of the file at `offset`. Raises DiskFailed."""

    def close(self) -> None:
        """Release the file."""


class SnapshotReceiver(Protocol):
    """Receives snapshots that a leader sends, chunk by chunk, at most one of each group at a time."""

    def receive(self, group: GroupId, meta: SnapshotMeta, offset: int, total_bytes: int, data: bytes) -> int:
        """Write a chunk of the file that a leader sends, and return the offset of the next chunk to request.

        The bytes are verified as they arrive. A gap, a duplicate or a damaged chunk doesn't affect the data received
        earlier: the offset says where to continue. The offset is 0 if the snapshot isn't the one in progress, and
        `total_bytes` once the file is complete and verified; call `publish` next. Raises WrongIdentity for a snapshot
        of another cluster or group, and DiskFull if there is no space. After an error, here or in a flush, the partial
        file is removed.
        """

    def can_resume(self, group: GroupId, meta: SnapshotMeta) -> bool:
        """Return whether an earlier process left a partial file of this snapshot that is not yet in use."""

    def reopen(self, group: GroupId, meta: SnapshotMeta, total_bytes: int) -> None:
        """Open the part that `can_resume` has found. `verify_reopened` comes next."""

    def verify_reopened(self, group: GroupId) -> int:
        """Verify the reopened part, keep the bytes before the first damage, and return their size.

        May be called in another thread, while nothing is received for the group.
        """

    def unflushed_bytes(self, group: GroupId) -> int:
        """Return how many received bytes of the group's snapshot wait for a flush."""

    def flush(self, group: GroupId) -> None:
        """Flush what has been received so far.

        May be called in another thread, while nothing more is received for the group.
        """

    def publish(self, group: GroupId) -> None:
        """Flush the complete snapshot and durably rename it. May be called in another thread; call `enter` next."""

    def set_as_newest(self, group: GroupId) -> Sequence[str]:
        """Make the snapshot that `publish` has named the group's newest. Returns files for `SnapshotStore.remove`."""


class SnapshotStore(Protocol):
    """The snapshots of all groups of a node. Each group keeps its newest."""

    def create(self, group: GroupId, meta: SnapshotMeta) -> SnapshotWriter:
        """Begin a snapshot of this node's state. Raises DiskFailed."""

    def newest(self, group: GroupId) -> SnapshotMeta | None:
        """Return the metadata of the group's newest complete snapshot, or None. Its pieces have not been verified."""

    def pieces(self, group: GroupId, snapshot: EntryId) -> Iterable[bytes]:
        """Return the machine's pieces of a snapshot, in order. Reading a damaged one raises CorruptRecord."""

    def read(self, group: GroupId, snapshot: EntryId, offset: int, size: int) -> tuple[bytes, int]:
        """Return up to `size` bytes of a snapshot's file at `offset`, and the file's size; (b"", 0) if it is gone.

        Raises CorruptRecord if the bytes are damaged. From then on the snapshot counts as gone.
        """

    def hold(self, group: GroupId, snapshot: EntryId) -> SnapshotHold | None:
        """Keep a snapshot's file readable until the hold is closed. Returns None if it is gone already."""

    @property
    def receiver(self) -> SnapshotReceiver:
        """The receiver of the snapshots that leaders send."""

    def remove(self, paths: Iterable[str]) -> None:
        """Delete files that a newer snapshot has replaced. May be called in another thread."""

    def drop(self, group: GroupId) -> None:
        """Call `forget` and `delete_all`."""

    def forget(self, group: GroupId) -> None:
        """Stop using the snapshots of a group that has left this node. None of them may be being written."""

    def delete_all(self, group: GroupId) -> None:
        """Delete all files of a forgotten group durably. May be called in another thread. Raises DiskFailed."""


class Storage(Protocol):
    """A node's log, with its snapshots. All calls must come from one thread, unless they say otherwise."""

    @property
    def identity(self) -> Identity:
        """The identity of the data's owner."""

    @property
    def snapshots(self) -> SnapshotStore:
        """The snapshot store of this node."""

    @property
    def room_bytes(self) -> int | None:
        """The number of bytes of entries that may still be written while the disk is full; None if it isn't full.

        Votes, and writes that free space, can use the reserve. `maintain` checks whether space is available again.
        """

    @property
    def flushes(self) -> FlushPolicy:
        """The log's flush policy. The host reports the duration of each flush to it."""

    def recover(self) -> dict[GroupId, RecoveredGroup]:
        """Read the stored state and return it for each group. Must be called once, before the first write.

        A removed shard is returned again if its snapshots weren't dropped. If there is damage that peers can't repair,
        raises CorruptRecord and changes nothing.
        """

    @property
    def notes(self) -> Sequence[str]:
        """Messages about the repairs made by `recover`, and about harmless damage."""

    def write(self, writes: Sequence[LogWrite], *, durable: bool) -> None:
        """Append all `writes`. With `durable`, one flush makes them and all earlier writes durable on return.

        Raises DiskFailed, after which nothing may be written or acknowledged. Raises DiskFull if there is no space; no
        data is lost, and the same call must succeed before any other write.
        """

    def flush(self) -> None:
        """Make all earlier writes durable. Raises the same errors as `write`."""

    def begin_flush(self) -> tuple[Sequence[int], int]:
        """Begin a flush that another thread or process performs. Raises DiskFailed.

        Returns the file descriptors to flush, which makes all earlier writes durable, and the position to pass to
        `end_flush` afterwards. If all writes are already durable, there are no descriptors.
        """

    def end_flush(self, position: int) -> None:
        """Record that the flush begun with `position` has succeeded. If it failed, call `fail` instead."""

    def fail(self, why: str) -> DiskFailed:
        """Record that a flush failed elsewhere: refuse all later calls, and return the error to raise."""

    def mark(self, *, durable: bool = True) -> None:
        """Write a mark record, which shows that the batch before it was flushed. Call it when the log is quiet.

        It is durable on return if `durable`, and after the next flush otherwise. If the last record is a mark, nothing
        happens.
        """

    def mark_sharded(self) -> None:
        """Durably make the identity that of a sharded node. Raises DiskFull or DiskFailed."""

    def maintain(self) -> bool:
        """Do one short step of maintenance, and return whether there is more to do.

        Maintenance prepares the next segment, carries needed records forward, and frees old segments. Call it again
        after each write and after `end_flush`.
        """

    def stats(self) -> StorageStats:
        """Return the disk statistics for the node's status."""

    def close(self) -> None:
        """Close all files and unlock the directory."""
