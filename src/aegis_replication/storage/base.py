"""The identity of a node's data, and the protocol that data directories and in-memory storage implement."""

from collections.abc import Mapping, Sequence
from typing import Literal, Protocol, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.protocol.status import StorageStats as StorageStats
from aegis_replication.errors import DiskFailed
from aegis_replication.log import LogWrite, RecoveredGroup
from aegis_replication.storage.flush_policy import FlushPolicy
from aegis_replication.storage.snapshots import FileSnapshots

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

    def with_objects(self) -> Identity:
        """Return the identity in the format that may hold objects, which releases without objects refuse to open."""
        return msgspec.structs.replace(self, format_version=FORMAT_OBJECTS, was_sharded=self.is_sharded)

    def with_shards(self) -> Identity:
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

    def with_new_incarnation(self, incarnation: int) -> Identity:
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


class Storage(Protocol):
    """A node's log, with its snapshots. All calls must come from one thread, unless they say otherwise."""

    @property
    def identity(self) -> Identity:
        """The identity of the data's owner."""

    @property
    def snapshots(self) -> FileSnapshots:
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
