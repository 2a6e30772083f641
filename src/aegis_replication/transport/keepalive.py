"""Keepalive checks, which detect dead connections."""

import asyncio
from typing import Final

from aegis_replication._core.protocol.wire import ALIVE, LENGTH

CONNECT_SECONDS: Final = 2.0  # for one attempt to connect to a peer
PEER_CHECK_SECONDS: Final = 0.5  # between two checks of the connections with peers
PEER_SILENCE_MAX: Final = 4  # checks in a row without a byte of a peer, after which a connection to it is dead
ALIVE_PACKET: Final = LENGTH.pack(1) + bytes([ALIVE])  # a peer's keepalive, and the answer to it


class WatchedProtocol(asyncio.Protocol):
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
