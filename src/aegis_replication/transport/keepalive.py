"""Keepalive checks, which detect dead connections, and tell them from slow ones."""

import asyncio
from typing import Final

from aegis_replication._core.protocol.wire import ALIVE, CONGESTED, LENGTH, PIECE_BYTES

CONNECT_SECONDS: Final = 2.0  # for one attempt to connect to a peer
PEER_CHECK_SECONDS: Final = 0.5  # between two checks of the connections with peers
PEER_SILENCE_MAX: Final = 4  # checks in a row without a byte of a peer, after which a connection to it is dead
ALIVE_PACKET: Final = LENGTH.pack(1) + bytes([ALIVE])  # a peer's keepalive, and the answer to it
CONGESTED_PACKET: Final = LENGTH.pack(1) + bytes([CONGESTED])

# A link is congested if the bytes that can precede a heartbeat, one piece and the socket's buffer, take this long. A
# heartbeat interval and this time must fit into the default election timeout.
CONGESTION_SECONDS: Final = 0.03
CONGESTION_BYTES: Final = 2 * PIECE_BYTES


class LayeredProtocol(asyncio.Protocol):
    """A protocol that learns of arriving bytes which a layer below, such as TLS, can't pass on yet."""

    __slots__ = ()

    def on_incomplete_read(self, size_bytes: int) -> None:
        """Handle a read that has ended within a record or a message."""


class WatchedProtocol(LayeredProtocol):
    """A connection that knows how many checks in a row have found no new byte of the other side.

    Checks are counted, not seconds: after a pause of this process no other side is taken for dead at once.
    """

    __slots__ = ("had_activity", "silent_checks", "transport")

    transport: asyncio.Transport

    def __init__(self) -> None:
        self.had_activity = False  # whether the other side has sent or taken bytes since the last check
        self.silent_checks = 0

    def count_silent_checks(self) -> int:
        """Count one more check, and return how many in a row have found nothing new."""
        self.silent_checks = 0 if self.had_activity else self.silent_checks + 1
        self.had_activity = False
        return self.silent_checks
