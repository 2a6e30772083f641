"""A client's connection to one node: after the handshake requests go out and replies come in."""

import asyncio
import socket
from collections import deque
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from aegis_replication._core.protocol.wire import (
    COMMAND,
    LENGTH,
    PING,
    REFUSED_WHEN_FULL,
    REPLY,
    REQUEST_START,
    Hello,
    choose_version,
    encode_hello,
    encode_request,
)
from aegis_replication.errors import LimitExceeded, ProtocolError, Refused, Unavailable
from aegis_replication.transport.dialing import connect_by, dial, no_answer, open_by
from aegis_replication.transport.keepalive import WatchedProtocol
from aegis_replication.transport.kinds import OnlyTcp, StreamCut, TransportKind, is_grpc
from aegis_replication.transport.packets import MALFORMED, PacketBuffer
from aegis_replication.transport.reporting import LOG
from aegis_replication.transport.sockets import as_transport, socket_error, tune_socket
from aegis_replication.transport.tls import Credentials, node_mismatch
from aegis_replication.transport.tls_layer import certified_of, take_over

PING_SECONDS: Final = 5.0
SILENCE_MAX: Final = 3  # pings in a row without a byte of the node, after which the connection is given up
PING_REQUEST: Final = 2**64 - 1  # the request number of pings; requests are numbered from below

# Each part costs the nodes a round of messages, and a part with writes also a flush. Smaller parts gain less than that.
_FLUSH_BATCH_MIN: Final = 32
_COMMAND_FLUSH_BATCH_MIN: Final = 128
_WRITE_BYTES: Final = 256 * 1024  # enough to spare system calls, yet little, since a written request can't be recalled
_PING_PACKET: Final = encode_request(PING, 0, PING_REQUEST, b"")
_PING_REPLY_START: Final = bytes([REPLY]) + PING_REQUEST.to_bytes(8, "little")
_REPLY_EXTRA_BYTES: Final = 64 * 1024  # that a reply adds to the largest request or value, at the most


class ClientConnection(Protocol):
    """A client's connection to a node, over TCP, over gRPC or in the memory of one program.

    Replies come to `on_replies`: all packets of one read, as a list, without their lengths (see `wire.decode_reply`).
    The list is empty if a read has brought only a part of a packet, which shows that the node is alive.
    `on_lost` is called once, with the reason, when the connection ends by itself.
    """

    hello: Hello  # the node's handshake: who it is, and its limits

    def send(self, packet: bytes) -> None:
        """Send a request packet, or drop it if the connection is lost. Raises LimitExceeded above the node's limit."""

    def close(self) -> None:
        """End the connection. Neither `on_replies` nor `on_lost` is called any more."""


OnReplies = Callable[[list[bytes]], None]
OnLost = Callable[[str], None]


async def connect_tcp(
    address: str,
    hello: Hello,
    *,
    timeout: float,
    on_replies: OnReplies,
    on_lost: OnLost,
    ping_seconds: float = PING_SECONDS,
    credentials: Credentials | None = None,
    kind: TransportKind = "tcp",
) -> ClientConnection:
    """Connect to the node whose port for clients is at `address` ("host:port") by `kind`, and shake hands.

    Raises Unavailable when nobody answers in time or the node has too many connections, Refused when the node refuses
    this client or shows a bad certificate, and ProtocolError when something else than a node answers.
    """

    async def connect(host: str, _port: int) -> TcpClientConnection:
        """Connect to one IP address of the node, and shake hands."""
        try:
            factory = partial(TcpClientConnection, address, hello, on_replies, on_lost)
            protocol = await connect_by(kind, factory, address, host, credentials)
        except (Refused, OnlyTcp) as error:
            raise Refused(f"{address}: {error}") from None
        try:
            await protocol.handshake
        except BaseException:
            protocol.close()
            raise
        return protocol

    try:
        async with asyncio.timeout(timeout):
            protocol = await dial(address, connect, what="address")
    except TimeoutError:
        raise Unavailable(f"{address}: {no_answer(address, timeout)}: is a node running there?") from None
    except OSError as error:
        raise Unavailable(f"{address} can't be reached ({socket_error(error)}): is a node running there?") from None
    protocol.keep_alive(ping_seconds)
    return protocol


async def connect_through(
    tunnel: ClientConnection,
    address: str,
    hello: Hello,
    on_replies: OnReplies,
    on_lost: OnLost,
    credentials: Credentials | None,
) -> ClientConnection:
    """Shake hands with the node `hello.target` over a connection whose TUNNEL request has succeeded.

    `address` is used in errors. Raises as `connect_tcp` does, but has no timeout.
    """
    assert isinstance(tunnel, TcpClientConnection), "only connections over a network have tunnels"
    if not tunnel.is_up:
        raise Unavailable(f"the tunnel to {address} was closed")
    transport = tunnel.detach()
    try:
        factory = partial(TcpClientConnection, address, hello, on_replies, on_lost)
        connect = partial(take_over, transport, credentials=credentials, node=hello.target)
        protocol = await open_by("grpc" if is_grpc(transport) else "tcp", connect, factory, address)
        await protocol.handshake
    except BaseException as error:
        transport.abort()
        if isinstance(error, OSError):
            raise Unavailable(f"{address} can't be reached ({socket_error(error)})") from None
        raise
    protocol.keep_alive(PING_SECONDS)
    return protocol


async def connect_socket(
    connected: socket.socket, name: str, hello: Hello, on_replies: OnReplies, on_lost: OnLost
) -> ClientConnection:
    """Shake hands with the node at the other end of a socket. `name` is used in errors, as in `connect_tcp`."""
    factory = partial(TcpClientConnection, name, hello, on_replies, on_lost)
    _, protocol = await asyncio.get_running_loop().create_connection(factory, sock=connected)
    try:
        await protocol.handshake
    except BaseException:
        protocol.close()
        raise
    protocol.keep_alive(PING_SECONDS)
    return protocol


class TcpClientConnection(WatchedProtocol):
    """A connection over TCP, or a gRPC stream.

    The requests of one turn of the event loop are sent with one write. If they are many, they are sent in parts of half
    the connection's concurrency, so that the node works on one part while this program prepares the next.
    """

    hello: Hello

    def __init__(self, address: str, own: Hello, on_replies: OnReplies, on_lost: OnLost) -> None:
        super().__init__()
        self.is_up = False  # the handshake is complete, and the connection neither lost nor closed
        self._address = address
        self._own_hello = own
        self._on_replies = on_replies
        self._on_lost = on_lost
        self._packets = PacketBuffer()
        self._reply_bytes_max = 0  # follows from the node's limits
        # Done at the end of the handshake. Raises Refused, ProtocolError or Unavailable when that fails.
        self.handshake: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queued_requests: list[bytes] = []  # of this turn of the event loop
        self._queued_bytes = 0
        self._held_requests: deque[bytes] = deque()  # of earlier turns, while the socket is full
        self._is_write_paused = False
        self._unanswered_count = 0  # requests that were written and have no reply yet
        self._part_size = _FLUSH_BATCH_MIN  # so many requests are written without waiting for the end of the turn
        self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None

    def send(self, packet: bytes) -> None:
        """Send a request packet, or drop it if the connection is lost. Raises LimitExceeded above the node's limit."""
        if (size_bytes := len(packet) - LENGTH.size) > self.hello.limits.request_bytes:
            raise LimitExceeded("a request", size_bytes, self.hello.limits.request_bytes)
        if not self.is_up:
            return
        requests = self._queued_requests
        requests.append(packet)
        self._queued_bytes += size_bytes
        if (count := len(requests)) == 1:
            asyncio.get_running_loop().call_soon(self._flush)
        elif count >= self._part_size and (count >= _COMMAND_FLUSH_BATCH_MIN or packet[LENGTH.size] != COMMAND):
            self._flush()

    def close(self) -> None:
        """Send buffered data, and end the connection. Neither `on_replies` nor `on_lost` is called any more."""
        if self._is_closed:
            return
        # The transports of a closed loop can't be closed. The descriptor is freed when it is collected.
        if self.handshake.get_loop().is_closed():
            self._end()
            if (connection := self.transport.get_extra_info("socket")) is not None:
                with suppress(OSError):
                    connection.shutdown(socket.SHUT_RDWR)
            return
        self._flush()
        if self._held_requests:
            self.transport.write(b"".join(self._held_requests))
        self._end()
        self.transport.close()

    def detach(self) -> asyncio.Transport:
        """End this protocol, and return its open transport."""
        self._end()
        return self.transport

    def keep_alive(self, seconds: float) -> None:
        """Call `check_alive` every so many seconds from now on."""
        self._timer = asyncio.get_running_loop().call_later(seconds, self._run_keepalive_check, seconds)

    def check_alive(self) -> None:
        """Ping the node if it was silent since the last check, and give it up after several such checks in a row."""
        silent_checks = self.count_silent_checks()
        if silent_checks > SILENCE_MAX:
            self._close_as_lost(f"no keepalive reply from {self._address}")
        elif silent_checks:
            self.transport.write(_PING_PACKET)

    def _run_keepalive_check(self, seconds: float) -> None:
        """Check for keepalives, and come back after `seconds`."""
        self.check_alive()
        if not self._is_closed:
            self.keep_alive(seconds)

    def _flush(self) -> None:
        """Write the requests of this turn. Those that the socket has no room for stay where `recall` finds them."""
        requests = self._queued_requests
        if requests and self.is_up:
            self._unanswered_count += len(requests)
            if self._is_write_paused or self._queued_bytes > _WRITE_BYTES:
                self._held_requests += requests
                self._write_held()
            else:
                self.transport.write(requests[0] if len(requests) == 1 else b"".join(requests))
        requests.clear()
        self._queued_bytes = 0

    def _write_held(self) -> None:
        """Write held requests until the socket is full."""
        held = self._held_requests
        while held and self.is_up and not self._is_write_paused:
            part, size_bytes = [], 0
            while held and size_bytes < _WRITE_BYTES:
                part.append(held.popleft())
                size_bytes += len(part[-1])
            self.transport.write(b"".join(part))

    def pause_writing(self) -> None:
        """Hold further requests, because the socket is full."""
        self._is_write_paused = True

    def resume_writing(self) -> None:
        """Continue with the held requests."""
        self._is_write_paused = False
        self._write_held()

    def recall(self, numbers: Container[int]) -> set[int]:
        """Drop the held requests that have one of these numbers, and return theirs. The node never gets them."""
        held = [(REQUEST_START.unpack_from(packet)[-1], packet) for packet in self._held_requests]
        self._held_requests = deque(packet for number, packet in held if number not in numbers)
        self._unanswered_count -= len(held) - len(self._held_requests)
        return {number for number, _ in held if number in numbers}

    # --- what comes in ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the client's handshake."""
        self.transport = transport = as_transport(transport)
        tune_socket(transport, dead_seconds=PING_SECONDS * SILENCE_MAX)
        transport.set_write_buffer_limits(high=0)  # otherwise uvloop delays writes until the end of the turn
        transport.write(encode_hello(self._own_hello))

    def data_received(self, data: bytes) -> None:
        """Take the node's handshake, and then its replies."""
        if self._is_closed:
            return
        self.had_activity = True
        try:
            if not self.is_up:
                if not self._shake_hands(data):
                    return
                data = b""  # what came after the handshake is in the buffer
            packets = self._packets.take(data, self._reply_bytes_max)
            if any(packet.startswith(_PING_REPLY_START) for packet in packets[:1] + packets[-1:]):
                packets = [packet for packet in packets if not packet.startswith(_PING_REPLY_START)]
        except MALFORMED as error:
            self._close_as_lost(f"{self._address}: {error}", error)
            return
        if packets:
            self._part_size = max(_FLUSH_BATCH_MIN, self._unanswered_count // 2)
            self._unanswered_count = max(0, self._unanswered_count - len(packets))
            self._on_replies(packets)
        elif self._packets.partial_packet:
            self._on_replies([])

    def _shake_hands(self, data: bytes) -> bool:
        """Take the node's handshake. Returns whether it is complete, and the connection good."""
        hello = self._packets.parse_hello(data)
        if hello is None:
            return False
        if hello.refusal:
            # A node that is full has capacity again when other clients have left. Other refusals need an operator.
            kind = Unavailable if hello.refusal_code == REFUSED_WHEN_FULL else Refused
            self._close_as_lost(hello.refusal, kind(f"{self._address}: {hello.refusal}"))
            return False
        if (certified := certified_of(self.transport)) and (reason := node_mismatch(certified, hello.node or "?")):
            self._close_as_lost(reason, Refused(f"{self._address}: TLS: {reason}"))
            return False
        choose_version(self._own_hello, hello)
        limits = hello.limits
        self._reply_bytes_max = max(limits.request_bytes, limits.value_bytes, limits.packet_bytes) + _REPLY_EXTRA_BYTES
        self.hello = hello
        self.is_up = True
        if not self.handshake.done():
            self.handshake.set_result(None)
        return True

    def connection_lost(self, error: Exception | None) -> None:
        """Tell whoever waits for the handshake, or for replies, that the node has closed the connection."""
        if isinstance(error, StreamCut) and self.is_up:  # calls are sent again, so no error would show it
            LOG.warning("%s: %s", self._address, error)
        refusal = Refused(f"{self._address}: {error}") if isinstance(error, Refused) else None
        self._close_as_lost(f"{self._address} closed the connection" + (f": {error}" if error else ""), refusal)

    def _close_as_lost(self, reason: str, error: Exception | None = None) -> None:
        """End the connection, and tell whoever waits for the handshake or for replies."""
        if self._is_closed:
            return
        was_up = self.is_up
        self._end()
        self.transport.abort()
        if not self.handshake.done():
            if type(error) in (LimitExceeded, ProtocolError):  # `reason` names the address
                error = ProtocolError(reason)
            self.handshake.set_exception(
                error or Unavailable(f"{reason} before the handshake: try again, or use another node")
            )
            self.handshake.exception()  # so asyncio doesn't warn when the caller was cancelled and never fetches it
        elif was_up:
            self._on_lost(reason)

    def _end(self) -> None:
        """Note that the connection has ended, and drop queued data."""
        self._is_closed = True
        self.is_up = False
        self._queued_requests.clear()
        if self._timer is not None:
            self._timer.cancel()
