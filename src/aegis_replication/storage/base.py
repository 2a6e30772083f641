"""The storage protocols, implemented by data directories and by in-memory storage."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, Protocol, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication.errors import DiskFailed
from aegis_replication.log import EntryId, LogWrite, RecoveredGroup, SnapshotMeta
from aegis_replication.storage.flush_policy import FlushPolicy

FORMAT_VERSION = 4
"""The newest format of data directories that this program knows. It opens all earlier ones, and refuses later ones.

A directory has the lowest format that can hold its content, so that an earlier program can still be started on it.
"""
FORMAT_FIRST = 1
FORMAT_RENEWED = 2  # adds `Identity.first_incarnation`
FORMAT_SHARDED = 3  # of a sharded cluster, from its first byte: a catalog instead of group 1, and GONE records
FORMAT_OBJECTS = 4  # from the node's first object on: adds its own group, and `Identity.was_sharded`

StoreKind: TypeAlias = Literal["auto", "memory", "disk"]
"""Where a node keeps its keys and values. "auto" is the store that its directory has, and memory for a new one."""


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """The owner and format of a data directory. Only recovery from a lost majority and the first object change it."""

    cluster: str
    node: NodeId
    incarnation: int  # 64 random bits, drawn when the directory is made
    format_version: int = FORMAT_FIRST
    joins: bool = False  # created to join a cluster: its node never bootstraps one
    first_incarnation: int = 0  # the incarnation before a recovery, which the log still carries; 0: there was none
    was_sharded: bool = False  # the format was FORMAT_SHARDED before it rose

    @property
    def is_sharded(self) -> bool:
        """Whether the directory was made for a node of a sharded cluster."""
        return self.format_version == FORMAT_SHARDED or self.was_sharded

    def with_objects(self) -> "Identity":
        """Return the identity in the format that may hold objects. A program that would overlook them refuses it."""
        return msgspec.structs.replace(self, format_version=FORMAT_OBJECTS, was_sharded=self.is_sharded)

    @property
    def log_incarnation(self) -> int:
        """The incarnation in segments and records, by which those of another directory are recognised."""
        return self.first_incarnation or self.incarnation

    def is_half_recovered(self, incarnations: Mapping[NodeId, int]) -> bool:
        """Whether a recovery has renewed this directory, and the `incarnations` in its log are still the old ones."""
        return bool(self.first_incarnation) and incarnations.get(self.node, self.incarnation) != self.incarnation

    def renewed(self, incarnation: int) -> "Identity":
        """Return the identity with a new incarnation, so that former peers take the node for another one.

        The log keeps the first incarnation. A program that doesn't know that field would take the log for another
        directory's. So the format rises, and such a program refuses the directory.
        """
        return msgspec.structs.replace(
            self,
            incarnation=incarnation,
            format_version=max(self.format_version, FORMAT_RENEWED),
            joins=False,
            first_incarnation=self.log_incarnation,
        )


class StorageStats(msgspec.Struct, frozen=True):
    """The disk statistics in a node's status."""

    flushes: int
    flush_p50_ms: float
    flush_p99_ms: float
    flush_mode: str  # "inline", "aside" (helper process) or "memory"
    live_bytes: int  # of snapshots, and of records that the log still needs
    allocated_bytes: int  # what the directory takes on the disk
    segments: int
    filesystem: str
    full: str = ""  # why the disk counts as full and writes are refused; "" if it is not full
    reserve_bytes: int = 0  # space reserved for votes, and for writes that free space
    free_bytes: int = 0  # of the file system, for this process; 0 with `size_bytes` if the system doesn't say
    size_bytes: int = 0  # of the file system
    store: str = "memory"  # where the keys and values are kept: "memory" or "disk"


class SnapshotWriter(Protocol):
    """A snapshot that is being written under a temporary name."""

    def write(self, piece: bytes) -> None:
        """Append one piece of the machine's state. A restore gets the same pieces back. Raises DiskFailed."""

    def flush(self) -> None:
        """Flush what was written so far, so that `publish` takes less time. May be called in another thread."""

    def publish(self) -> int:
        """Make the complete snapshot durable under its name, and return its size in bytes.

        May be called in another thread; `enter` comes next.
        """

    def enter(self) -> Sequence[str]:
        """Make the published snapshot the group's newest. Returns files for `SnapshotStore.remove`."""

    def finish(self) -> int:
        """`publish`, `enter` and `SnapshotStore.remove` in one call. Returns the size in bytes."""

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
        """Write a chunk of the file that a leader sends, and return the offset that is wanted next.

        The bytes are verified as they come. A gap, a repetition or damaged bytes change nothing that was good before:
        the offset says where to continue. It is 0 for a snapshot that isn't the one in progress, and `total_bytes` when
        all of the file is there and good: `keep` comes next. Raises WrongIdentity for a snapshot of another cluster or
        group, and DiskFull when there is no space for it. After an error, here or in a flush, nothing of it is left.
        """

    def can_resume(self, group: GroupId, meta: SnapshotMeta) -> bool:
        """Return whether an earlier process left a partial file of this snapshot that is not yet in use."""

    def resume(self, group: GroupId, meta: SnapshotMeta, total_bytes: int) -> int:
        """`reopen` and `verify_reopened` in one call."""

    def reopen(self, group: GroupId, meta: SnapshotMeta, total_bytes: int) -> None:
        """Open the part that `can_resume` has found. `verify_reopened` comes next."""

    def verify_reopened(self, group: GroupId) -> int:
        """Read the reopened part, keep what is good up to the first damage, and return the size of that.

        May be called in another thread, while nothing is received for the group.
        """

    def unflushed_bytes(self, group: GroupId) -> int:
        """Return how many received bytes of the group's snapshot wait for a flush."""

    def flush(self, group: GroupId) -> None:
        """Flush what has been received so far.

        May be called in another thread, while nothing more is received for the group.
        """

    def keep(self, group: GroupId) -> None:
        """`publish`, `enter` and `SnapshotStore.remove` in one call."""

    def publish(self, group: GroupId) -> None:
        """Flush the whole snapshot and name it, durably. May be called in another thread; `enter` comes next."""

    def enter(self, group: GroupId) -> Sequence[str]:
        """Make the snapshot that `publish` has named the group's newest. Returns files for `SnapshotStore.remove`."""


class SnapshotStore(Protocol):
    """The snapshots of all groups of a node. Each group keeps its newest."""

    def create(self, group: GroupId, meta: SnapshotMeta) -> SnapshotWriter:
        """Begin a snapshot of this node's state. Raises DiskFailed."""

    def newest(self, group: GroupId) -> SnapshotMeta | None:
        """Return the meta of the group's newest complete snapshot; None if there is none. Its pieces may be damaged."""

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
        """Receives the snapshots that leaders send."""

    def remove(self, paths: Iterable[str]) -> None:
        """Delete files that a newer snapshot has replaced. May be called in another thread."""

    def drop(self, group: GroupId) -> None:
        """`forget` and `delete_all` in one call."""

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
        """The snapshots beside the log."""

    @property
    def room_bytes(self) -> int | None:
        """How many bytes of entries may still be written while the disk is full; None if it isn't full.

        Votes and writes that free space find some in the reserve. `maintain` checks whether there is space again.
        """

    @property
    def flushes(self) -> FlushPolicy:
        """The log's flush policy. The host reports the duration of each flush to it."""

    def recover(self) -> dict[GroupId, RecoveredGroup]:
        """Read what was written before, and return it for each group. Must be called once, before the first write.

        A shard that is gone is returned once more if its snapshots weren't dropped. Raises CorruptRecord for damage
        that nobody else can repair. Then nothing is changed.
        """

    @property
    def notes(self) -> Sequence[str]:
        """Messages about the repairs made by `recover`, and about harmless damage."""

    def write(self, writes: Sequence[LogWrite], *, durable: bool) -> None:
        """Append all `writes`. With `durable` one flush makes them, and everything before them, durable on return.

        Raises DiskFailed. After that nothing may be written or acknowledged. Raises DiskFull if there is no space.
        Nothing is lost then, and the same call has to succeed before any other write.
        """

    def flush(self) -> None:
        """Make everything durable that was written so far. Raises what `write` raises."""

    def begin_flush(self) -> tuple[Sequence[int], int]:
        """Begin a flush that somebody else does, such as the helper process. Raises DiskFailed.

        Returns the file descriptors to flush, which makes durable all that was written so far, and the position to pass
        to `end_flush` afterwards. There are no descriptors if all is durable already.
        """

    def end_flush(self, position: int) -> None:
        """Note that the flush begun with `position` has succeeded. If it failed, `fail` is called instead."""

    def fail(self, why: str) -> DiskFailed:
        """Refuse every call from now on, and return the error to raise. For a flush that failed elsewhere."""

    def mark(self, *, durable: bool = True) -> None:
        """Write a mark record, which shows that the batch before it was flushed. Call it when the log is quiet.

        It is durable on return if `durable`, and after the next flush otherwise. If the last record is a mark, nothing
        happens.
        """

    def maintain(self) -> bool:
        """Do one short step of maintenance, and return whether there is more to do.

        Maintenance prepares the next segment, carries needed records forward, and frees old segments. Call it again
        after each write and after `end_flush`.
        """

    def stats(self) -> StorageStats:
        """Return the disk statistics for the node's status."""

    def close(self) -> None:
        """Close all files, and let others open the directory."""
