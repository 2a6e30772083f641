"""What the turns of a simulated node act on: the simulated clock, network and disk, watched by the checkers."""

from collections.abc import Mapping, Sequence
from typing import Any

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects, SnapshotRequest
from aegis_replication.log import LogWrite
from aegis_replication.simulation.log_work import LogWork
from aegis_replication.simulation.snapshot_saving import SnapshotSaving


class TurnHost:
    """Carries out the effects of one process of a host. Keeps the contract `_core.engine.turn.Host`."""

    __slots__ = ("_host", "_log_work", "_snapshot_saving", "is_checked")

    def __init__(self, host: Any, log_work: LogWork, snapshot_saving: SnapshotSaving) -> None:
        self._host, self._log_work, self._snapshot_saving = host, log_work, snapshot_saving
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
            host.trace.note(host.node, f"answers {connection}", None, mark=packet)
            host.send(host.node, f"#{connection}", packet)

    def begin_snapshot_work(self, request: SnapshotRequest) -> None:
        """Begin to save a snapshot, or read or store a chunk of one."""
        self._snapshot_saving.begin(request)

    def write(self, writes: Sequence[LogWrite]) -> bool:
        """Write to the log. Returns False: a flush takes virtual time, so its end always comes later."""
        self._log_work.write(writes)
        return False
