"""How a simulated node reads and stores the chunks of snapshots, for followers, from leaders and for backups."""

from typing import Final, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import ReadChunk, StoreChunk
from aegis_replication._core.replica.events import ChunkRead, ChunkStored
from aegis_replication.errors import CorruptRecord, DiskFull
from aegis_replication.log import EntryId
from aegis_replication.storage.base import SnapshotHold, SnapshotStore, Storage

UNFLUSHED_BYTES_MAX: Final = 600
"""How much of a leader's snapshot may wait for a flush. It is little, because simulated states are small."""

BACKUP_CHUNK_BYTES: Final = 500
"""How many bytes of a snapshot each answer to a backup holds."""

HeldSnapshots: TypeAlias = dict[tuple[GroupId, EntryId], SnapshotHold]
"""Snapshots that clients are copying. Their files stay when newer snapshots replace them."""


def read_backup_chunk(
    storage: Storage, snapshots: SnapshotStore, held: HeldSnapshots, group: GroupId, body: bytes
) -> bytes:
    """Return the result of a request for a chunk of a snapshot, encoded, and hold the snapshot for further requests.

    Size and chunk are empty if the snapshot is gone.
    """
    snapshot, offset = wire.decode_backup_read(body)
    file = held.get((group, snapshot)) or snapshots.hold(group, snapshot)
    found = (0, b"") if file is None else (file.size, file.read(offset, BACKUP_CHUNK_BYTES))
    if file is not None:
        held[group, snapshot] = file
    return msgspec.msgpack.encode((*found, storage.identity.cluster, storage.identity.node))


def read_chunk(snapshots: SnapshotStore, request: ReadChunk) -> ChunkRead:
    """Return a chunk of this node's snapshot for a follower."""
    try:
        data, total = snapshots.read(request.group, request.meta.id, request.offset, request.size_bytes)
    except CorruptRecord:
        return ChunkRead(request.group, request.target, request.meta, request.offset, 0, b"", is_damaged=True)
    return ChunkRead(request.group, request.target, request.meta, request.offset, total, data)


def store_chunk(snapshots: SnapshotStore, request: StoreChunk) -> ChunkStored | None:
    """Store a chunk of a leader's snapshot and return the answer; None if the disk is full.

    After the last chunk the snapshot is durable and has its name.
    """
    receiver = snapshots.receiver
    try:
        if receiver.can_resume(request.group, request.meta):
            receiver.resume(request.group, request.meta, request.total_bytes)
        wanted = receiver.receive(request.group, request.meta, request.offset, request.total_bytes, request.data)
        complete = wanted == request.total_bytes
        if complete:
            receiver.keep(request.group)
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
