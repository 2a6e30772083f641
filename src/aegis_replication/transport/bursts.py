"""The rule for when a node warns its peers that it is about to send more than its link may carry.

On a slow link, the first segments of a burst fill the queue that all connections share. The other connections then lose
theirs, and their peers receive nothing until TCP retransmits, which takes longer than an election timeout.
"""

from typing import Final

from aegis_replication._core.protocol.wire import PIECE_BYTES
from aegis_replication.transport.keepalive import CONGESTION_SECONDS

BURST_BYTES: Final = 16 * 1024  # about TCP's initial window, which any queue is expected to hold
ANNOUNCEMENT_SECONDS: Final = 0.25  # at least, between two announcements
HALF_LIFE_SECONDS: Final = 10.0  # of the volume that a link has carried, because its rate can change


class BurstDetector:
    """Counts the bulk bytes that a node sends to all peers, in intervals of `CONGESTION_SECONDS`.

    A burst is a packet of several pieces, or an interval with more than `BURST_BYTES` and more than twice the bytes
    that the link has carried without congestion. An announcement delays the replacement of a leader that hangs, so a
    steady load of small values on a fast link must not count.
    """

    def __init__(self) -> None:
        self._began_at = self._announced_at = float("-inf")
        self._interval_bytes = 0
        self._carried_bytes = 0.0  # the most in one interval since the last congestion

    def should_announce(self, size_bytes: int, now_seconds: float) -> bool:
        """Count bytes that are about to be sent, and return whether an announcement must precede them."""
        if (elapsed := now_seconds - self._began_at) >= CONGESTION_SECONDS:
            self._carried_bytes = max(self._carried_bytes, self._interval_bytes) * 0.5 ** (elapsed / HALF_LIFE_SECONDS)
            self._began_at, self._interval_bytes = now_seconds, 0
        self._interval_bytes = total = self._interval_bytes + size_bytes
        is_burst = size_bytes > PIECE_BYTES or (total > BURST_BYTES and total > 2 * self._carried_bytes)
        if not is_burst or now_seconds < self._announced_at + ANNOUNCEMENT_SECONDS:
            return False
        self._announced_at = now_seconds
        return True

    def on_congested(self) -> None:
        """Forget what the link has carried, because a peer reports that the bytes only trickle in."""
        self._carried_bytes = self._interval_bytes = 0
