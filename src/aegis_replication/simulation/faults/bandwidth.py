"""Limits of the rate at which a node sends to its peers, with the queues and the reports of the TCP transport."""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.messages import AppendEntries, InstallSnapshot
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.events import PeerCongested
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.faults.injector import Injector
from aegis_replication.simulation.host import Host
from aegis_replication.transport.bursts import BURST_BYTES, BurstDetector
from aegis_replication.transport.keepalive import CONGESTION_BYTES, CONGESTION_SECONDS

FAULT_COUNTERS: Final = ("bandwidth_limited", "link_congested", "link_overflowed")

SCALE: Final = 512
"""The bytes on a link for each byte of a command or snapshot, so that a simulated value of 2 KiB stands for 1 MiB."""

_SOCKET_BYTES: Final = 256 * 1024  # that a socket holds unsent before it counts as full
_SLICE_MS: Final = 10.0  # the longest that one connection sends before the next has its turn
_QUEUE_MS: Final = 100.0  # the link's own queue holds the bytes of this time, and `BURST_BYTES` more
_RETRANSMISSION_MS: Final = 500.0  # until Linux repeats a segment that a full local queue has refused
_REPORT_MS: Final = 1000.0 * CONGESTION_SECONDS


@dataclass
class _Part:
    """Bytes that wait for a link. `packet` arrives with the last of them; it is empty for all but a last piece."""

    size_bytes: int
    packet: bytes = b""


class _Connection:
    """The unsent packets from one process to another, as `transport.tcp_links.PeerLink` and its socket hold them."""

    def __init__(self, source: Host, target: Host) -> None:
        self.target, self.lives = target, (source.life, target.life)
        self.socket: deque[_Part] = deque()  # nothing overtakes these
        self.urgent: deque[_Part] = deque()
        self.bulk: deque[_Part] = deque()
        self.backlog: tuple[float, int] | None = None  # since when bytes have arrived without a pause, and how many
        self.is_stalled = False  # it has lost a segment, and waits to retransmit it
        self.socket_bytes = 0

    def put(self, packet: bytes, size_bytes: int, *, is_bulk: bool) -> None:
        """Queue a packet that takes `size_bytes` on the link. A large one is cut into pieces."""
        while size_bytes > wire.PIECE_BYTES:
            self.bulk.append(_Part(wire.PIECE_BYTES))
            size_bytes, is_bulk = size_bytes - wire.PIECE_BYTES, True
        (self.bulk if is_bulk else self.urgent).append(_Part(size_bytes, packet))
        self._fill_socket()

    def _fill_socket(self) -> None:
        while self.socket_bytes < _SOCKET_BYTES and (queue := self.urgent or self.bulk):
            self.socket.append(queue.popleft())
            self.socket_bytes += self.socket[-1].size_bytes

    def take(self, bytes_max: int) -> tuple[int, list[bytes]]:
        """Remove up to `bytes_max` from the socket. Returns their number, and the packets that they complete."""
        taken, packets = 0, []
        while self.socket and taken < bytes_max:
            part = self.socket[0]
            size_bytes = min(part.size_bytes, bytes_max - taken)
            part.size_bytes -= size_bytes
            taken += size_bytes
            if not part.size_bytes and self.socket.popleft().packet:
                packets.append(part.packet)
        self.socket_bytes -= taken
        self._fill_socket()
        return taken, packets


class Uplink:
    """Limits what `node` sends to its peers, until `lift`. The connections share the rate. Clients are unaffected."""

    def __init__(self, cluster: Cluster, node: NodeId, mbits: float) -> None:
        assert node not in cluster.uplinks, f"{node} is limited already"
        self.on_sent: Callable[[NodeId, GroupId, wire.PeerMessage], None] = lambda *_: None
        # Whether the bytes of other groups, which are not simulated, keep the connections busy.
        self.is_saturated = False
        self._cluster, self._host = cluster, cluster.hosts[node]
        self._bytes_per_ms = mbits * 125.0
        self._queue_bytes = BURST_BYTES + _QUEUE_MS * self._bytes_per_ms
        self._connections: dict[NodeId, _Connection] = {}  # in the order of their turns
        self._in_transit: tuple[_Connection, int, list[bytes]] | None = None
        self._bursts = BurstDetector()
        cluster.uplinks[node] = self._send
        cluster.faults["bandwidth_limited"] += 1
        cluster.trace.note(node, f"sends at {mbits:g} Mbit/s")

    def lift(self) -> None:
        """End the limit, and send at once all that waits."""
        del self._cluster.uplinks[self._host.node]
        if self._in_transit is not None:
            self._pass_on(self._in_transit[0], self._in_transit[2])
        for each in self._connections.values():
            self._pass_on(each, [part.packet for part in (*each.socket, *each.urgent, *each.bulk) if part.packet])
        self._connections, self._in_transit = {}, None
        self._cluster.trace.note(self._host.node, "sends at any rate")

    def _send(self, target: NodeId, packet: bytes) -> None:
        connection = self._connections.get(target)
        if connection is None or not self._is_open(connection):
            connection = self._connections[target] = _Connection(self._host, self._cluster.hosts[target])
        group, message = wire.decode_message(packet[4], packet[5:])
        self.on_sent(target, group, message)
        size_bytes, is_bulk = len(packet) + (SCALE - 1) * _data_bytes(message), wire.is_bulk(message)
        clock = self._cluster.clock
        if is_bulk and self._bursts.should_announce(size_bytes, clock.now_ms / 1000.0):
            clock.after(0.0, self._announce_burst)  # after the sender's turn
        if sum(each.socket_bytes for each in self._connections.values()) < self._queue_bytes < size_bytes:
            self._stall_others(connection)
        connection.put(packet, size_bytes, is_bulk=is_bulk)
        self._begin_slice()

    def _announce_burst(self) -> None:
        """Report congestion to both ends of all connections, as `transport.tcp_peers.TcpPeerTransport` does."""
        for target, connection in self._connections.items():
            if self._is_open(connection):
                self._host.queue_peer_event(PeerCongested(target))
                if not self._cluster.network.is_cut(self._host.node, target):
                    connection.target.queue_peer_event(PeerCongested(self._host.node))

    def _stall_others(self, sender: _Connection) -> None:
        """Make the other connections lose a segment, because `sender` suddenly fills the link's queue."""
        self._cluster.faults["link_overflowed"] += 1
        for connection in self._connections.values():
            if connection is not sender and not connection.is_stalled:
                connection.is_stalled = True
                self._cluster.clock.after(_RETRANSMISSION_MS, partial(self._retransmit, connection))

    def _retransmit(self, connection: _Connection) -> None:
        connection.is_stalled = False
        self._begin_slice()

    def _is_open(self, connection: _Connection) -> bool:
        """Return whether both ends of a connection are still the same processes."""
        return connection.lives == (self._host.life, connection.target.life) and connection.target.state != "down"

    def _begin_slice(self) -> None:
        """Let the next connection that has anything to send use the link, unless it is busy."""
        waiting = (each for each in self._connections.values() if each.socket and not each.is_stalled)
        if self._in_transit is not None or (connection := next(filter(self._is_open, waiting), None)) is None:
            return
        target = connection.target.node
        self._connections[target] = self._connections.pop(target)
        if self.is_saturated and not connection.bulk:
            connection.put(b"", wire.PIECE_BYTES, is_bulk=True)
        size_bytes, packets = connection.take(int(_SLICE_MS * self._bytes_per_ms))
        self._in_transit = connection, size_bytes, packets
        if connection.backlog is None:
            connection.backlog = self._cluster.clock.now_ms, 0
        self._cluster.clock.after(size_bytes / self._bytes_per_ms, self._end_slice)

    def _end_slice(self) -> None:
        if self._in_transit is None:  # the limit was lifted
            return
        (connection, size_bytes, packets), self._in_transit = self._in_transit, None
        self._pass_on(connection, packets)
        self._note_arrival(connection, size_bytes)
        self._begin_slice()

    def _pass_on(self, connection: _Connection, packets: list[bytes]) -> None:
        """Hand packets to the network, which adds its latency and its faults."""
        for packet in packets if self._is_open(connection) else ():
            self._cluster.network.send(self._host.node, connection.target.node, packet)

    def _note_arrival(self, connection: _Connection, size_bytes: int) -> None:
        """Report congestion to both ends, by the rule of `transport.accepted_peer.AcceptedPeer.on_incomplete_read`."""
        cluster, source, target = self._cluster, self._host, connection.target
        is_read = self._is_open(connection) and target.is_up and not cluster.network.is_cut(source.node, target.node)
        if connection.backlog is None or not (is_read and connection.socket):
            connection.backlog = None
            return
        since_ms, received = connection.backlog
        if cluster.clock.now_ms - since_ms < _REPORT_MS:
            connection.backlog = since_ms, received + size_bytes
            return
        connection.backlog = cluster.clock.now_ms, size_bytes
        if received < CONGESTION_BYTES:
            cluster.faults["link_congested"] += 1
            target.queue_peer_event(PeerCongested(source.node))
            if not cluster.network.is_cut(target.node, source.node):
                self._bursts.on_congested()
                source.queue_peer_event(PeerCongested(target.node))


def _data_bytes(message: wire.PeerMessage) -> int:
    """Return the size of the commands or the snapshot data in a message."""
    if isinstance(message, AppendEntries):
        return sum(len(entry.payload) for entry in message.entries if entry.count)
    return len(message.data) if isinstance(message, InstallSnapshot) else 0


class BandwidthFaults(Injector):
    """Limits the rates of random nodes for random times."""

    _uplinks: dict[NodeId, Uplink]

    def begin(self) -> None:
        """Start injecting faults."""
        self._uplinks = {}
        self._toggle_limit()

    def stop(self) -> None:
        """Stop injecting faults, and lift all limits."""
        super().stop()
        while self._uplinks:
            self._uplinks.popitem()[1].lift()

    def _toggle_limit(self) -> None:
        node = self._random.choice(self._cluster.nodes)
        if node in self._uplinks:
            self._uplinks.pop(node).lift()
        else:
            self._uplinks[node] = Uplink(self._cluster, node, self._random.choice((2, 5, 20, 100)))
        self._later(self._random.expovariate(1.0) * 400.0, self._toggle_limit)
