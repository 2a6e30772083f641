"""Connections in memory that behave as TCP does: they keep the order of packets, and can be slow, silent or reset."""

import asyncio
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from random import Random
from zlib import crc32

from msgspec import msgpack

from aegis_replication._client.rpc.dialing import Dialer
from aegis_replication._core.protocol.wire import COMMAND, REQUEST_START, Hello
from aegis_replication.errors import Unavailable
from aegis_replication.transport.client_connection import ClientConnection, OnLost, OnReplies
from aegis_replication.transport.memory import MemoryNetwork, MemoryPeerTransport

LATENCY_SECONDS = 0.002  # the mean for a healthy link, in one direction


class Network(MemoryNetwork):
    """The links between all nodes and clients, each of which is known by its name."""

    def __init__(self, random: Random) -> None:
        super().__init__()
        self.slow: dict[str, float] = {}  # by name: the mean latency of its links, in seconds
        self.silent_until: dict[tuple[str, str], float] = {}  # by source and target: packets wait until then
        self.checksum = 0  # of the times, links and sizes of all packets; the hash seed orders a set's elements
        self.commands = 0  # how many requests to write the clients have sent
        self.command_sent, self.last_writer = asyncio.Event(), ""  # the event is set for an instant
        self.connections: dict[_Connection, None] = {}  # the open ones of clients
        self._random = random
        self._in_flight: dict[tuple[str, str], deque[tuple[float, Callable[[], object]]]] = {}

    def transport(self, own: Hello, peers: Collection[str], *, queue_bytes: int = 0) -> MemoryPeerTransport:
        return _PeerTransport(self, own, peers, queue_bytes=queue_bytes)

    def carry(self, source: str, target: str, packet: bytes, arrive: Callable[[], object]) -> None:
        """Call `arrive` after the link's latency, and after the earlier packets of that link have arrived."""
        loop, link = asyncio.get_running_loop(), (source, target)
        self.checksum = crc32(msgpack.encode((loop.time(), link, len(packet))), self.checksum)
        latency = max(self.slow.get(source, LATENCY_SECONDS), self.slow.get(target, LATENCY_SECONDS))
        due = max(loop.time(), self.silent_until.get(link, 0.0)) + latency * self._random.uniform(0.5, 1.5)
        queue = self._in_flight.setdefault(link, deque())
        queue.append((due, arrive))
        if len(queue) == 1:
            loop.call_at(due, self._deliver, queue)

    def on_command(self, client: str) -> None:
        self.commands, self.last_writer = self.commands + 1, client
        self.command_sent.set()
        self.command_sent.clear()

    def _deliver(self, queue: deque[tuple[float, Callable[[], object]]]) -> None:
        """Deliver the first packet of a link, and the following ones that are due."""
        loop = asyncio.get_running_loop()
        now = max(loop.time(), queue[0][0])
        while queue and queue[0][0] <= now:
            queue[0][1]()  # it stays queued meanwhile, so that `carry` sets no second timer
            queue.popleft()
        if queue:
            loop.call_at(queue[0][0], self._deliver, queue)


class _PeerTransport(MemoryPeerTransport):
    """A node's transport, whose incoming packets take time. Those of a connection that has ended are dropped."""

    def put(self, sender: MemoryPeerTransport, packet: bytes, size: int, *, bulk: bool) -> bool:
        def connection() -> tuple[bool, ...]:
            return sender._reachable_peers.get(self.own.node) is self, sender.own.is_sharded, self.own.is_sharded

        def arrive() -> None:
            if connection() == used:
                MemoryPeerTransport.put(self, sender, packet, size, bulk=bulk)

        used = connection()
        self._network.carry(sender.own.node, self.own.node, packet, arrive)
        return True


class NetworkDialer:
    """The Dialer of the client `name`, which connects through `inner` and sends its packets over `network`."""

    def __init__(self, network: Network, name: str, inner: Dialer) -> None:
        self._network, self._name, self._inner = network, name, inner

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> ClientConnection:
        try:
            async with asyncio.timeout(timeout):
                for link in (self._name, address), (address, self._name):  # the handshake
                    arrived = asyncio.Event()
                    self._network.carry(*link, b"", arrived.set)
                    await arrived.wait()
        except TimeoutError:
            raise Unavailable(f"{address} didn't respond within {timeout:g} s") from None
        connection = _Connection(self._network, self._name, address, on_replies, on_lost)
        await connection.open(self._inner, timeout)
        return connection


class _Connection:
    """A client's connection to a node. Implements `ClientConnection`."""

    def __init__(self, network: Network, client: str, node: str, on_replies: OnReplies, on_lost: OnLost) -> None:
        self._network, self._client, self._node = network, client, node
        self._on_replies, self._on_lost = on_replies, on_lost

    async def open(self, dialer: Dialer, timeout: float) -> None:
        self._inner = await dialer.dial(
            self._node,
            timeout=timeout,
            on_replies=lambda replies: self._to_client(b"".join(replies), lambda: self._on_replies(replies)),
            on_lost=lambda reason: self._to_client(b"", lambda: self.reset(reason)),
        )
        self.hello = self._inner.hello
        self._network.connections[self] = None

    def send(self, packet: bytes) -> None:
        if self in self._network.connections:
            if REQUEST_START.unpack_from(packet)[1] == COMMAND:
                self._network.on_command(self._client)
            self._network.carry(self._client, self._node, packet, lambda: self._inner.send(packet))

    def close(self) -> None:
        """End the connection. The node still receives the requests in flight, however late."""
        with suppress(KeyError):
            del self._network.connections[self]
            self._network.carry(self._client, self._node, b"", self._inner.close)

    def reset(self, reason: str) -> None:
        """End the connection, discard the replies in flight, and tell the client."""
        self.close()
        self._on_lost(reason)

    def _to_client(self, packet: bytes, arrive: Callable[[], None]) -> None:
        self._network.carry(self._node, self._client, packet, lambda: self in self._network.connections and arrive())
