"""What the turns of a simulated node act on: the simulated clock, network and disk, watched by the checkers."""

from collections.abc import Mapping, Sequence
from typing import Any

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects, SaveSnapshot, SnapshotRequest, StoreChunk
from aegis_replication.errors import StorageError
from aegis_replication.log import LogWrite


class TurnHost:
    """Executes the effects of one process. Implements `_core.engine.turn.Host` and `SnapshotObserver`."""

    def __init__(self, host: Any, process: Any) -> None:
        self._host, self._process = host, process
        self.is_checked = False  # whether the checkers have seen the engine in this turn

    def now_ms(self) -> float:
        """Read the machine's own clock."""
        now_ms: float = self._host.own_clock.now_ms
        return now_ms

    def send_messages(self, effects: Effects) -> None:
        """Have the engine and all effects checked, then send the messages to peers."""
        host = self._host
        self.is_checked = True
        host.watcher.on_turn(host)
        host.watcher.on_effects(host, effects)
        for target, group, message in effects.messages:
            if target in host.peers:
                packet = wire.encode_message(group, message)
                host.trace.note(host.node, f"-> {target}", ("group", group, message), mark=packet)
                host.send(host.node, target, packet)

    def set_peers(self, peers: Mapping[NodeId, str]) -> None:
        """Keep connections to these nodes only."""
        host = self._host
        host.peers, host.announced_peer_info = peers, host.engine.peer_info
        host.connections = {node: process for node, process in host.connections.items() if node in peers}

    def tell(self, effects: Effects) -> None:
        """Note changes of role in the trace."""
        for change in effects.changes:
            why = f"{change.why} (group {change.group})"
            self._host.trace.note(self._host.node, f"becomes {change.role} of term {change.term}:", why)

    def send_replies(self, replies: Sequence[tuple[int, bytes]]) -> None:
        """Send replies, given as (connection, packet), to clients."""
        host = self._host
        for connection, packet in replies:
            host.trace.note(host.node, f"answers {connection}", None, mark=host.reply_mark(packet))
            host.send(host.node, f"#{connection}", packet)

    def begin_snapshot_work(self, request: SnapshotRequest) -> None:
        """Begin to save a snapshot, or read or store a chunk of one."""
        self._process.snapshot_work.begin(request)

    def write(self, writes: Sequence[LogWrite]) -> bool:
        """Write to the log, and return False.

        An inline flush takes virtual time, in which the power may fail. So the turn is suspended until it has passed.
        """
        host, process = self._host, self._process
        for write in writes:
            host.trace.note(host.node, "writes", write)
        host.disk.is_awaited = True
        first_call = host.disk.calls + 1
        is_flushed = process.log_work.write(writes)
        calls = range(0) if process.log_work._backlog else range(first_call, host.disk.calls + 1)
        process.writes_in_flight.extend([calls] * len(writes))
        if is_flushed:
            process.loop.suspend(process.end_inline_flush, writes)
        else:
            host.disk.end_wait()
        return False

    def on_snapshot_saved(self, request: SaveSnapshot, size_bytes: int, seconds: float) -> None:
        """Tell the checkers of a snapshot of the node's own state."""
        host = self._host
        host.trace.note(host.node, "has saved snapshot", request.meta.id)
        if request.kind != "export":
            host.watcher.on_snapshot(host, request.group, request.meta)

    def on_snapshot_failed(self, request: SaveSnapshot, error: Exception) -> None:
        """Note an error of the disk in the trace. Any other error is a bug, and is raised."""
        if not isinstance(error, StorageError):
            raise error
        self._host.trace.note(self._host.node, "has no snapshot:", str(error))

    def on_snapshot_received(self, request: StoreChunk) -> None:
        """Tell the checkers of a leader's snapshot."""
        host = self._host
        host.trace.note(host.node, "has received snapshot", request.meta.id)
        host.watcher.on_snapshot(host, request.group, request.meta)
        if replica := host.engine.replicas.get(request.group):  # a node that has become sharded has closed the group
            host.disk.faults["state_repaired"] += replica.raft.repair.lacks_state
