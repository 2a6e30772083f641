"""Serving snapshots to the backup clients of release 0.2.0 and earlier.

A client gets one chunk per request. The snapshot's file, or with the disk store a frozen state, is retained until the
client is done.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

import msgspec

from aegis_replication._base.clock import now_seconds
from aegis_replication._base.ids import GroupId
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.legacy import decode_backup_read
from aegis_replication.errors import ProtocolError, StorageError
from aegis_replication.log import EntryId, SnapshotMeta
from aegis_replication.storage.base import Storage
from aegis_replication.storage.snapshot_stream import SnapshotStream
from aegis_replication.storage.snapshots import FileHold

CHUNK_BYTES: Final = 256 * 1024
HOLDS_MAX: Final = 4  # snapshots kept for backups: each takes disk space even when a newer one has replaced it
IDLE_TIMEOUT_SECONDS: Final = 60.0  # without a request, until a snapshot is no longer kept

_encode = msgspec.msgpack.Encoder().encode


class BackupWork:
    """Answers requests for a snapshot's bytes. The client sets the pace: it gets one chunk for each request."""

    def __init__(
        self,
        storage: Storage,
        loop: asyncio.AbstractEventLoop,
        *,
        chunk_bytes: int | None = None,
        clock: Callable[[], float] = now_seconds,
    ) -> None:
        self._chunk_bytes, self._now = chunk_bytes or CHUNK_BYTES, clock
        self._storage, self._loop = storage, loop
        self._cluster_and_node = (storage.identity.cluster, storage.identity.node)  # told with each chunk
        self._held: dict[tuple[GroupId, EntryId], tuple[FileHold, float]] = {}  # with the time of the last use
        self._frozen: dict[tuple[GroupId, EntryId], tuple[SnapshotStream, float]] = {}  # likewise
        self._timer: asyncio.TimerHandle | None = None  # runs while anything is held

    def add_frozen(self, group: GroupId, meta: SnapshotMeta, stream: SnapshotStream) -> None:
        """Keep a measured state for the client that has asked for it, in place of the oldest if there are too many."""
        if len(others := [key for key in self._frozen if key[0] == group]) >= HOLDS_MAX:
            del self._frozen[others[0]]  # the least recently used
        self._frozen[group, meta.id] = stream, self._now()
        self._start_timer()

    def answer(self, group: GroupId, request: int, body: bytes, index_max: float = inf) -> bytes:
        """Return the reply packet to a request for a chunk of a snapshot.

        Its result is [size of the file, the bytes from the requested offset on, cluster, node]. The size is 0 if this
        node doesn't have the snapshot, or if that ends after entry `index_max`.
        """
        try:
            snapshot, offset = decode_backup_read(body)
            found = self._read(group, snapshot, offset) if snapshot.index <= index_max else (0, b"")
        except ProtocolError as error:
            return wire.encode_reply(request, wire.INVALID, _encode(str(error)))
        except (StorageError, OSError) as error:
            return wire.encode_reply(request, wire.DROPPED, _encode(str(error)))
        return wire.encode_reply(request, wire.OK, _encode((*found, *self._cluster_and_node)))

    def _read(self, group: GroupId, snapshot: EntryId, offset: int) -> tuple[int, bytes]:
        """Return the size of a snapshot and its chunk at `offset`; (0, b"") if this node doesn't have that chunk."""
        size = self._chunk_bytes
        if (group, snapshot) in self._frozen:
            stream, _ = self._frozen.pop((group, snapshot))  # for good, unless the read succeeds
            # Skipping ahead would block the node. A client goes on where it is, or repeats its request.
            if offset > stream.position or not stream.can_read(offset):
                return 0, b""
            deque(stream.advance(offset + size, keep_from=offset - size), maxlen=0)
            self._frozen[group, snapshot] = stream, self._now()
            return stream.size, stream.read(offset, size)
        file = self._pin_snapshot(group, snapshot)
        return (0, b"") if file is None else (file.size, file.read(offset, size))

    def _pin_snapshot(self, group: GroupId, snapshot: EntryId) -> FileHold | None:
        """Return the file of a snapshot and keep it for further requests. None if this node doesn't have it."""
        file, _ = self._held.pop((group, snapshot), (None, 0.0))
        snapshots = self._storage.snapshots
        if file is None and (group in snapshots.checkpoints() or (file := snapshots.hold(group, snapshot)) is None):
            return None
        if len(self._held) >= HOLDS_MAX:
            self._release(next(iter(self._held)))  # the least recently used
        self._held[group, snapshot] = file, self._now()
        self._start_timer()
        return file

    def _start_timer(self) -> None:
        """Have idle snapshots released."""
        if self._timer is None:
            self._timer = self._loop.call_later(IDLE_TIMEOUT_SECONDS, self._release_idle)

    def _release_idle(self) -> None:
        """Release the snapshots that nobody has asked for lately."""
        self._timer = None
        idle_since = self._now() - IDLE_TIMEOUT_SECONDS
        for key in [key for key, (_, used_at) in self._held.items() if used_at <= idle_since]:
            self._release(key)
        self._frozen = {key: kept for key, kept in self._frozen.items() if kept[1] > idle_since}
        if self._held or self._frozen:
            self._timer = self._loop.call_later(IDLE_TIMEOUT_SECONDS / 2, self._release_idle)

    def _release(self, key: tuple[GroupId, EntryId]) -> None:
        """Release a snapshot, so that its file is deleted once a newer one replaces it."""
        self._held.pop(key)[0].close()

    def stop(self) -> None:
        """Release all snapshots."""
        if self._timer is not None:
            self._timer.cancel()
        self._frozen.clear()
        for key in list(self._held):
            self._release(key)
