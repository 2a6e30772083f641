"""How a simulated node saves its snapshots: piece by piece, with turns between, while its state goes on changing."""

from collections.abc import Callable, Iterator
from random import Random
from typing import Any, Final

from aegis_replication._base.ids import GroupId
from aegis_replication._core.replica.effects import DropSnapshots, FreeMemory, ReadChunk, SaveSnapshot, SnapshotRequest
from aegis_replication._core.replica.events import SnapshotFailed, SnapshotSaved, SnapshotsDropped
from aegis_replication.errors import StorageError
from aegis_replication.simulation.snapshot_chunks import read_chunk, store_chunk

PAUSE_MS: Final = 5.0
"""The longest pause between two pieces."""


class SnapshotSaving:
    """Carries out the engine's requests to save or drop snapshots, and to read or store a chunk of one.

    `guard` does work in the host's process, which a power cut or a failed disk ends.
    """

    __slots__ = ("_guard", "_host", "_is_busy", "_random", "_writers", "stalled_until_ms")

    def __init__(
        self,
        host: Any,
        random: Random,
        *,
        guard: Callable[..., None],
        is_busy: Callable[[], bool],
    ) -> None:
        self._host, self._random = host, random
        self._guard, self._is_busy = guard, is_busy
        # The snapshots that are being written, by the number of their process, their group and their kind.
        self._writers: dict[tuple[int, GroupId, str], Any] = {}
        self.stalled_until_ms = 0.0  # no piece is written before then

    def begin(self, request: SnapshotRequest) -> None:
        """Begin to save a snapshot, or do what else is requested at once."""
        host = self._host
        if isinstance(request, SaveSnapshot):
            self._create_file(request)
        elif isinstance(request, DropSnapshots):
            self._drop(request.group)
        elif isinstance(request, FreeMemory):
            for _ in request.steps:
                pass
        elif isinstance(request, ReadChunk):
            read = read_chunk(host.sendable(request.group), request)
            host.disk.faults["rot_sent_snapshot"] += read.is_damaged
            host.queue_answer(read)
        else:
            stored = store_chunk(host.storage.snapshots, request)
            if stored is None:
                return
            if stored.complete:
                host.trace.note(host.node, "has received snapshot", request.meta.id)
                host.watcher.on_snapshot(host, request.group, request.meta)
            is_repair = stored.complete and host.replica(request.group).raft.repair.lacks_state
            host.disk.faults["state_repaired"] += is_repair
            host.queue_answer(stored)

    def _drop(self, group: GroupId) -> None:
        """Delete the snapshots of a group that has left the node, and give up the one that is being written."""
        host = self._host
        for key in [key for key in self._writers if key[:2] == (host.life, group)]:
            self._writers.pop(key).abort()
        host.storage.snapshots.drop(group)
        if host.disk_state is not None:
            host.disk_state.drop(group)
        host.trace.note(host.node, "has freed group", group)
        host.watcher.on_dropped(host, group)
        host.queue_answer(SnapshotsDropped(group))

    def _create_file(self, request: SaveSnapshot) -> None:
        """Create the snapshot's file. Its first piece follows a little later."""
        state = self._host.disk_state
        try:
            if request.kind == "checkpoint":
                state.flush()
                writer = state.snapshots.create(request.group, request.meta, is_checkpoint=True)
            else:
                writer = self._host.sendable(request.group).create(request.group, request.meta)
        except StorageError as error:
            self._fail(request, error)
        else:
            self._writers[self._host.life, request.group, request.kind] = writer
            self._schedule_piece(self._host.life, request, writer, request.pieces)

    def _schedule_piece(self, *arguments: Any) -> None:
        """Have the next piece written after a pause."""
        clock = self._host.clock
        due_ms = max(clock.now_ms, self.stalled_until_ms) + self._random.random() * PAUSE_MS
        clock.at(due_ms, self._write_when_free, *arguments)

    def _fail(self, request: SaveSnapshot, error: Exception) -> None:
        """Answer that the snapshot couldn't be saved."""
        self._host.trace.note(self._host.node, "has no snapshot:", str(error))
        self._host.queue_answer(SnapshotFailed(request.group, request.kind == "export"))

    def _write_when_free(self, life: int, request: SaveSnapshot, writer: Any, pieces: Iterator[bytes]) -> None:
        """Write the next piece as soon as process `life` is free. Do nothing if the process or the group is gone."""
        host = self._host
        if life != host.life or self._writers.get((life, request.group, request.kind)) is not writer:
            return
        if self._is_busy():
            host.clock.after(1.0, self._write_when_free, life, request, writer, pieces)
            return
        self._guard(self._write_piece, request, writer, pieces)

    def _write_piece(self, request: SaveSnapshot, writer: Any, pieces: Iterator[bytes]) -> None:
        """Write the next piece, or finish the snapshot after the last one."""
        host = self._host
        try:
            piece = next(pieces, None)
            if piece is not None:
                writer.write(piece)
                self._schedule_piece(host.life, request, writer, pieces)
                return
            size_bytes = writer.finish()
        except StorageError as error:
            writer.abort()
            self._fail(request, error)
        else:
            host.trace.note(host.node, "has saved snapshot", request.meta.id)
            if request.kind == "checkpoint":
                host.disk_state.space.on_checkpoint_durable(request.group)
            if request.kind != "export":
                host.watcher.on_snapshot(host, request.group, request.meta)
            host.queue_answer(SnapshotSaved(request.group, request.meta, size_bytes, request.kind == "export"))
        del self._writers[host.life, request.group, request.kind]
        host.disk.spent_ms = 0.0
