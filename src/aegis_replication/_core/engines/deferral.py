"""Lets a follower put off the replay of recordings while writes continue, so that one commit serves more entries.

The host defers a follower's batch for a moment, and prolongs that while `Deferral.try_prolong` agrees. A replay runs no
handler, so a program could notice that only by reading. Reads therefore wait for the entries that were put off.
"""

from math import inf
from typing import Final

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.engines.reads import ThreadedReads
from aegis_replication._core.replica.replica import Replica

_HOLD_MS: Final = 100.0
"""How long a read waits at most for deferred entries. One of them may be slow, and a read of any age must not be."""


class Deferral:
    """The prolonged deferral of one replica's batches."""

    def __init__(self, replica: Replica, reads: ThreadedReads) -> None:
        self._replica, self._reads = replica, reads
        self.last_index: LogIndex = 0  # of the entries that were put off, while reads must wait for them; otherwise 0
        self._held_until_ms = inf

    def try_prolong(self) -> bool:
        """Return whether the deferred batch may start later still. If so, later reads wait for it."""
        if self._is_state_needed() or not self._replica.commands.is_following_writes():
            return False
        self.last_index = self._replica.raft.log.committed
        return True

    def _is_state_needed(self) -> bool:
        """Return whether a read, a backup, a digest, a replay after a start, a move or a split waits for the state."""
        replica = self._replica
        if self._reads.count or self._reads.parked.all or replica.commands.planned_freezes:
            return True
        is_replaying = replica.replay is not None and replica.replay.is_running
        return is_replaying or bool(replica.comparison.requested_index) or not replica.is_at_rest

    def hold_reads(self) -> float:
        """Hold the reads until the entries that were put off are applied, and return when to call this again."""
        replica, reads = self._replica, self._reads
        reads.is_held = replica.applied < self.last_index and replica.now_ms < self._held_until_ms
        if not reads.is_held:
            self.last_index, self._held_until_ms = 0, inf
        elif reads.count:
            self._held_until_ms = min(self._held_until_ms, replica.now_ms + _HOLD_MS)
        return self._held_until_ms
