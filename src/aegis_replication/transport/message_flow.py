"""A Messenger's packets, and the flow control that bounds the messages on their way to and from one peer.

A sender's *position* is the total cost of the messages that it has sent. The receiver tells it how far that position
may rise, and raises the limit as its program takes messages. Pausing the socket would not do: it would also stop the
keepalives, and the memory transport has no socket. docs/internals/wire.md describes the packets.
"""

import asyncio
import struct
from collections.abc import Callable
from random import Random
from typing import Final

import msgspec

from aegis_replication._base.ids import NodeId
from aegis_replication.errors import ProtocolError

MESSAGE_BYTES_MAX: Final = 16 * 1024 * 1024
WINDOW_BYTES: Final = 4 * 1024 * 1024  # the cost of a sender's unreceived messages at which it has to wait
OVERHEAD_BYTES: Final = 128  # added to a message's size to give its cost, so that empty messages are bounded too
BATCH_BYTES: Final = 64 * 1024  # the cost at which a batch is sent at once; a message of this size is sent alone
GRANT_BYTES: Final = WINDOW_BYTES // 4  # the cost of taken messages at which a receiver raises the sender's limit

MESSAGE, BATCH, POSITION, GRANT = range(128, 132)  # kinds of packets

PACKET_HEAD: Final = struct.Struct("<IB")  # length, kind
_POSITION_BODY: Final = struct.Struct("<Q")
_GRANT_BODY: Final = struct.Struct("<Qq")  # the position that was reported last, and how far beyond it the limit is

_encode_batch: Final = msgspec.msgpack.Encoder().encode
_decode_batch: Final = msgspec.msgpack.Decoder(list[bytes]).decode

type Send = Callable[[NodeId, bytes, bool], None]
"""Sends a packet to a node, as bulk or not. Only bulk packets stay in order."""


class Outgoing:
    """The messages to one peer. `Messenger.send` adds to `position` and `batch` itself, which saves it a call."""

    def __init__(self, peer: NodeId, send: Send) -> None:
        self.peer = peer
        self._send = send
        # Positions start at random, so that a grant to an earlier process of this node isn't taken for one to this.
        self.position = Random().getrandbits(62)
        self.limit = self.position  # a message may be sent while the position is below this
        self.arrived = self.position  # every message before this position has arrived at the peer, or is lost
        self.batch: list[bytes] = []  # small messages that haven't been handed to the transport yet
        self.batch_limit = 0  # the position at which the batch is full
        self.is_connected = False  # the peer has answered on the current connection
        self.changed = asyncio.Event()  # `limit`, `arrived` or `is_connected` may have changed
        self.turn = asyncio.Lock()  # keeps the calls that wait in order
        self.waiter_count = 0  # of the calls that hold `turn` or wait for it

    def begin_batch(self) -> None:
        """Collect small messages until the next iteration of the event loop, so that they share a packet."""
        self.batch_limit = self.position + BATCH_BYTES
        asyncio.get_running_loop().call_soon(self.flush)

    def flush(self) -> None:
        """Send the batch, if there is one."""
        if self.batch:
            body = _encode_batch(self.batch)
            self.batch.clear()
            self._send(self.peer, _packet(BATCH, body), True)

    def send_alone(self, message: bytes) -> None:
        """Send a large message in a packet of its own, after the batch."""
        self.flush()
        self._send(self.peer, _packet(MESSAGE, message), True)

    def send_position(self) -> None:
        """Ask for a grant. Its answer also frees the room of messages that were lost."""
        self.flush()
        self._send(self.peer, _packet(POSITION, _POSITION_BODY.pack(self.position)), True)

    def on_grant(self, position: int, room: int) -> None:
        """Take the peer's permission to send `room` beyond `position`."""
        if self.arrived <= position <= self.position:
            self.arrived, self.limit = position, min(position + room, self.position + WINDOW_BYTES)
            self.is_connected = True
            self.changed.set()

    def on_disconnected(self) -> None:
        """Send nothing more until the peer has answered again."""
        self.limit, self.is_connected = self.position, False
        self.changed.set()


class Incoming:
    """The messages from one peer that the program hasn't taken yet."""

    def __init__(self, peer: NodeId, send: Send) -> None:
        self.peer = peer
        self._send = send
        self.held_bytes = 0  # the cost of its messages in the inbox
        self.taken_bytes = 0  # the cost of those taken since the last grant
        self._position: int | None = None  # the one that the peer has reported last
        self._room = 0  # how far beyond that position the peer may send

    def on_position(self, position: int) -> None:
        """Answer the peer's report. Each of its earlier messages is now taken, held or lost."""
        self._position, self._room, self.taken_bytes = position, WINDOW_BYTES - self.held_bytes, 0
        self.send_grant()

    def send_grant(self) -> None:
        """Tell the peer how far it may send."""
        self._room, self.taken_bytes = self._room + self.taken_bytes, 0
        if self._position is not None:
            self._send(self.peer, _packet(GRANT, _GRANT_BODY.pack(self._position, self._room)), False)


def decode_body(kind: int, body: bytes) -> list[bytes] | tuple[int, ...]:
    """Return the messages of a MESSAGE or BATCH, or the numbers of a POSITION or GRANT. Raises ProtocolError."""
    try:
        if kind == MESSAGE:
            return [body]
        if kind == BATCH and len(body) <= 2 * BATCH_BYTES:
            return _decode_batch(body)
        if kind in (POSITION, GRANT):
            return (_POSITION_BODY if kind == POSITION else _GRANT_BODY).unpack(body)
    except msgspec.DecodeError, struct.error:
        pass
    raise ProtocolError(f"a packet of kind {kind} with {len(body):,} bytes is not a messenger's")


def _packet(kind: int, body: bytes) -> bytes:
    """Return a packet with its length."""
    return PACKET_HEAD.pack(len(body) + 1, kind) + body
