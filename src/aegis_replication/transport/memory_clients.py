"""A node's port for clients of the same program, without sockets."""

import asyncio
import itertools

import msgspec

from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.protocol.wire import (
    OK,
    PING,
    REPORTS_ORIGIN,
    REQUEST_START,
    Hello,
    Request,
    encode_origin_notice,
    encode_reply,
    encode_settings_notice,
    split_packets,
    with_settings,
    with_shards,
)
from aegis_replication.errors import LimitExceeded, Refused, Unavailable
from aegis_replication.transport.base import IN_PROGRAM, ClientHandler, Origin
from aegis_replication.transport.client_connection import OnLost, OnReplies
from aegis_replication.transport.handshake import client_mismatch


class MemoryClientPort:
    """A `ClientPort` for clients that run on the node's own event loop."""

    def __init__(self, own: Hello) -> None:
        self.own = msgspec.structs.replace(own, role="client")
        self._handler: ClientHandler | None = None
        self._connections: dict[int, MemoryClientConnection] = {}
        self._connection_numbers = itertools.count(1)
        self._closed_reason = ""

    @property
    def _has_clients(self) -> bool:
        """Whether a client is connected."""
        return bool(self._connections)

    async def start(self, handler: ClientHandler) -> None:
        """Accept connections from now on."""
        self._handler = handler

    async def connect(self, hello: Hello, *, on_replies: OnReplies, on_lost: OnLost) -> MemoryClientConnection:
        """Connect a client. Raises Unavailable while the node serves nobody, and Refused if it refuses this client."""
        if self._handler is None:
            raise Unavailable(f"{self.own.node} isn't running: start it first")
        if self._closed_reason:
            raise Unavailable(self._closed_reason)
        if reason := client_mismatch(self.own, hello, ""):
            raise Refused(reason)
        number = next(self._connection_numbers)
        connection = self._connections[number] = MemoryClientConnection(self, number, on_replies, on_lost)
        connection.features = hello.features
        return connection

    def set_cluster_origin(self, origin: int) -> None:
        """Report the cluster id to clients, including connected ones; 0: not known yet."""
        # The port doesn't set REPORTS_ORIGIN: a node of the client's own program is usable before it has a cluster id.
        if origin != self.own.origin:
            self.own = msgspec.structs.replace(self.own, origin=origin)
            for connection in self._connections.values():
                if connection.features & REPORTS_ORIGIN:
                    connection.take(encode_origin_notice(origin))

    def set_settings(self, settings: ClusterSettings) -> None:
        """Apply the node's effective settings, and report them to clients, including connected ones."""
        self.own = with_settings(self.own, settings)
        notice = encode_settings_notice(self.own)
        for connection in self._connections.values():
            # The limit only rises here: a client on another thread may have checked a request against the old one.
            connection.request_bytes_max = max(connection.request_bytes_max, self.own.limits.request_bytes)
            if connection.features & REPORTS_ORIGIN:
                connection.take(notice)

    def set_sharded(self) -> None:
        """Announce shards in later handshakes, and close all connections, whose clients expect a single group."""
        self.own = with_shards(self.own)
        self._close_connections(f"{self.own.node} has become sharded")

    def turn_away(self, reason: str) -> None:
        """Close all connections, and tell new clients `reason`; "" admits them again."""
        self._closed_reason = reason
        if reason:
            for number in [*self._connections]:
                self._connections[number].lose(reason)
                self.on_closed(number)

    def origin(self, connection: int) -> Origin:
        """Return where an open connection comes from."""
        return IN_PROGRAM

    def reply(self, connection: int, packets: bytes, count: int = 1) -> None:
        """Send reply packets to a client. They are dropped if the client has disconnected."""
        found = self._connections.get(connection)
        if found is not None:
            found.take(packets)

    async def stop(self) -> None:
        """Stop listening, and close all connections."""
        self._handler = None
        self._close_connections(f"{self.own.node} stops")

    def _close_connections(self, reason: str) -> None:
        """Close all connections, and tell their clients why."""
        connections, self._connections = self._connections, {}
        for connection in connections.values():
            connection.lose(reason)

    def on_requests(self, number: int, requests: list[Request]) -> None:
        """Pass the node the requests that a client sent in one iteration of the event loop."""
        if self._handler is not None and number in self._connections:
            self._handler.on_requests(number, requests)

    def on_closed(self, number: int) -> None:
        """Tell the node that a client has gone."""
        if self._connections.pop(number, None) is not None and self._handler is not None:
            self._handler.on_client_gone(number)


class MemoryClientConnection:
    """A client's connection to a MemoryClientPort. Implements `ClientConnection`."""

    def __init__(self, client_port: MemoryClientPort, number: int, on_replies: OnReplies, on_lost: OnLost) -> None:
        self.hello = client_port.own
        self.request_bytes_max = self.hello.limits.request_bytes
        self.features = 0  # of the client's handshake
        self._port = client_port
        self._connection_number = number
        self._on_replies = on_replies
        self._on_lost = on_lost
        self._requests: list[Request] = []  # of this turn of the event loop
        self._replies: list[bytes] = []  # of this turn
        self._loop = asyncio.get_running_loop()
        self._is_closed = False

    def send(self, packet: bytes) -> None:
        """Send a request packet, or drop it if the connection is lost. Raises LimitExceeded above the node's limit."""
        size, kind, group, request = REQUEST_START.unpack_from(packet)
        if size > self.request_bytes_max:
            raise LimitExceeded("a request", size, self.request_bytes_max)
        if self._is_closed:
            return
        if kind == PING:
            self.take(encode_reply(request, OK, msgspec.msgpack.encode(None)))
            return
        self._requests.append(Request(kind, group, request, packet[REQUEST_START.size :]))
        if len(self._requests) == 1:
            self._loop.call_soon(self._submit_requests)

    def close(self) -> None:
        """Send buffered data, and end the connection. Neither `on_replies` nor `on_lost` is called any more."""
        if not self._is_closed:
            self._submit_requests()
            self._is_closed = True
            self._port.on_closed(self._connection_number)

    def take(self, packets: bytes) -> None:
        """Keep replies for the client until the end of this turn."""
        if self._is_closed:
            return
        whole, _ = split_packets(packets, len(packets))
        self._replies += whole
        if len(self._replies) == len(whole):
            self._loop.call_soon(self._deliver)

    def lose(self, reason: str) -> None:
        """End the connection for the node, and tell the client why."""
        if not self._is_closed:
            self._deliver()
            self._is_closed = True
            self._on_lost(reason)

    def _submit_requests(self) -> None:
        """Give the port the requests of this turn."""
        if self._requests and not self._is_closed:
            requests, self._requests = self._requests, []
            self._port.on_requests(self._connection_number, requests)

    def _deliver(self) -> None:
        """Give the client the replies of this turn."""
        if self._replies and not self._is_closed:
            replies, self._replies = self._replies, []
            self._on_replies(replies)
