"""Reading and storing snapshot chunks synchronously, for tests that drive engines without an event loop."""

from typing import Final

from aegis_replication._core.replica.effects import ReadChunk, StoreChunk
from aegis_replication._core.replica.events import ChunkRead, ChunkStored
from aegis_replication.errors import CorruptRecord, DiskFull
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.snapshots import FileSnapshots

UNFLUSHED_BYTES_MAX: Final = 600
"""The limit on the unflushed bytes of a received snapshot. It is low, because the tests' states are small."""


def resume_receiving(snapshots: FileSnapshots, group: int, meta: SnapshotMeta, total_bytes: int) -> int:
    """Continue with the part that `can_resume` has found, and return how many of its bytes are good."""
    snapshots.receiver.reopen(group, meta, total_bytes)
    return snapshots.receiver.verify_reopened(group)


def keep_received(snapshots: FileSnapshots, group: int) -> None:
    """Make the whole received snapshot the group's newest, durably, and delete older ones."""
    snapshots.receiver.publish(group)
    snapshots.remove(snapshots.receiver.set_as_newest(group))


def read_chunk(snapshots: FileSnapshots, request: ReadChunk) -> ChunkRead:
    """Return a chunk of this node's snapshot for a follower."""
    try:
        data, total = snapshots.read(request.group, request.meta.id, request.offset, request.size_bytes)
    except CorruptRecord:
        return ChunkRead(request.group, request.target, request.meta, request.offset, 0, b"", is_damaged=True)
    return ChunkRead(request.group, request.target, request.meta, request.offset, total, data)


def store_chunk(snapshots: FileSnapshots, request: StoreChunk) -> ChunkStored | None:
    """Store a chunk of a leader's snapshot and return the answer; None if the disk is full.

    After the last chunk the snapshot is durable and has its name.
    """
    receiver = snapshots.receiver
    try:
        if receiver.can_resume(request.group, request.meta):
            resume_receiving(snapshots, request.group, request.meta, request.total_bytes)
        wanted = receiver.receive(request.group, request.meta, request.offset, request.total_bytes, request.data)
        complete = wanted == request.total_bytes
        if complete:
            keep_received(snapshots, request.group)
        elif receiver.unflushed_bytes(request.group) >= UNFLUSHED_BYTES_MAX:
            receiver.flush(request.group)
    except DiskFull:
        return None
    return ChunkStored(
        request.group,
        request.source,
        request.meta.id,
        wanted,
        complete=complete,
        meta=request.meta,
        pieces=snapshots.pieces(request.group, request.meta.id) if complete else (),
        size_bytes=request.total_bytes,
    )
