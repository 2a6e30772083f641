"""A connection that this node has dialed to a peer: its packets go out, the peer's keepalives come in."""

import asyncio
import time
from collections import deque
from typing import Final, Protocol

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol.wire import ALIVE, Hello, encode_hello
from aegis_replication.errors import ProtocolError, Refused
from aegis_replication.transport.keepalive import ALIVE_PACKET, PEER_SILENCE_MAX, WatchedProtocol
from aegis_replication.transport.kinds import is_grpc
from aegis_replication.transport.packets import MALFORMED, PacketBuffer
from aegis_replication.transport.reporting import Reporter
from aegis_replication.transport.sockets import as_transport, tune_socket, wait_for_event

CONNECT_SECONDS: Final = 2.0  # for one attempt to connect


class Link(Protocol):
    """The interface of the dialing link, as used by a connection."""

    own: Hello
    peer: NodeId
    report: Reporter

    def on_connected(self, connection: "DialedPeer") -> None:
        """Adopt this connection as the link's own; the handshake follows."""

    def on_hello(self, connection: "DialedPeer", hello: Hello) -> str:
        """Judge the peer's handshake. Returns why the connection is unusable; "" when packets may be sent."""

    def on_keepalive_answer(self, seconds: float) -> None:
        """Count an answer to a keepalive, which took `seconds`."""

    def on_lost(self, connection: "DialedPeer", reason: str) -> None:
        """Drop queued data for this connection, which has ended."""

    def on_socket_full(self, connection: "DialedPeer") -> None:
        """Send nothing more for now: the socket is full."""

    def on_socket_writable(self, connection: "DialedPeer") -> None:
        """Continue sending."""


class DialedPeer(WatchedProtocol):
    """The dialing side of one peer connection."""

    __slots__ = (
        "_keepalive_send_times",
        "_link",
        "_packets",
        "_close_reason",
        "ended",
        "host",
        "is_decided",
        "refusal",
        "was_up",
    )

    def __init__(self, link: Link) -> None:
        super().__init__()
        self.is_decided = asyncio.Event()  # the handshake is complete, or the connection is
        self.ended = asyncio.Event()
        self.was_up = False  # whether the handshake succeeded
        self.host = ""  # the IP address that was dialed
        self.refusal = ""  # why the peer refuses this node's certificate, or a proxy the call; "" if neither does
        self._link = link
        self._packets = PacketBuffer()
        # When those keepalives were sent that have no answer yet.
        self._keepalive_send_times: deque[float] = deque(maxlen=2 * PEER_SILENCE_MAX)
        self._close_reason = ""  # why this node has ended the connection; "" while it hasn't

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the socket's options. The handshake begins with `shake_hands`."""
        self.transport = transport = as_transport(transport)
        tune_socket(transport, dead_seconds=CONNECT_SECONDS)
        # Nothing waits inside the loop's transport: there, urgent packets could not overtake it.
        transport.set_write_buffer_limits(high=0)

    def shake_hands(self) -> None:
        """Send this node's handshake. Of the connections made to a peer's addresses, only the first one does."""
        self._link.on_connected(self)
        if not self.transport.is_closing():  # uvloop raises RuntimeError for a write to a closed one
            self.transport.write(encode_hello(self._link.own))

    def close(self) -> None:
        """End a connection that came too late to be used."""
        self.transport.abort()

    def data_received(self, data: bytes) -> None:
        """Take the peer's handshake, and then its answers to keepalives."""
        if self._close_reason:
            return
        self.had_activity = True
        link = self._link
        try:
            if not self.was_up:
                hello = self._packets.parse_hello(data)
                if hello is None:
                    return
                if reason := link.on_hello(self, hello):
                    self.lose(reason)
                    return
                self.was_up = True
                self.is_decided.set()
                data = b""  # what came after the handshake is in the buffer
            for packet in self._packets.take(data, 1):
                if packet[0] != ALIVE:
                    raise ProtocolError(f"packet kind {packet[0]} arrived where only keepalives are expected")
                if self._keepalive_send_times:
                    # Not the loop's clock: uvloop's counts whole milliseconds.
                    link.on_keepalive_answer(time.monotonic() - self._keepalive_send_times.popleft())
        except MALFORMED as error:
            link.report.log_rate_limited(link.peer, f"peer={link.peer}: {error}")
            self.lose(str(error))

    def check_alive(self, *, can_write: bool) -> None:
        """Send a keepalive, or close the connection after several consecutive checks without an answer."""
        if self.count_silent_checks() >= PEER_SILENCE_MAX:
            self.lose(f"no keepalive for {PEER_SILENCE_MAX} checks")
        elif can_write:
            self._keepalive_send_times.append(time.monotonic())
            self.transport.write(ALIVE_PACKET)

    def lose(self, reason: str) -> None:
        """End the connection at once. What it still holds is thrown away."""
        self._close_reason = self._close_reason or reason
        self.transport.abort()
        self._link.on_lost(self, self._close_reason)

    async def end(self) -> None:
        """Send what the socket still takes, then close."""
        self.transport.close()
        await wait_for_event(self.ended, 1.0)
        if not self.ended.is_set():
            self.transport.abort()

    def connection_lost(self, error: Exception | None) -> None:
        """Tell the link that the connection has ended, and whoever waits for that."""
        if isinstance(error, Refused) or (error and is_grpc(self.transport)):
            self.refusal = str(error)
        self._link.on_lost(self, self._close_reason or (str(error) if error else "closed by the peer"))
        self.is_decided.set()
        self.ended.set()

    def pause_writing(self) -> None:
        """Tell the link that the socket is full."""
        self._link.on_socket_full(self)

    def resume_writing(self) -> None:
        """Tell the link that the socket takes more."""
        self.had_activity = True  # no keepalive is sent on a full socket, so its progress shows that the peer is alive
        self._link.on_socket_writable(self)
