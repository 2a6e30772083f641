"""The timing of a shard's return to its preferred leader. Each loss of a leader pauses the shard's calls."""

from typing import Final

from aegis_replication._base.ids import NodeId
from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.sharding import reconciliation
from aegis_replication.shard.catalog import Catalog

_RETURNS_WITHOUT_WAIT: Final = 2  # even a healthy node can lose a shard once or twice, as in a pause of its process
_DOUBLINGS_MAX: Final = 3  # few, because `wait_at_rest` waits for the return to a node that has recovered
_MEMORY_PAUSES: Final = 100  # after the last return, until all are forgotten


class LeaderReturns:
    """One replica's transfers to the preferred leader, which are at least `pause_ms` apart.

    If that node keeps losing the shard, it must first keep up with the log for a time that doubles with each return.
    No transfer begins while its election would be so slow that the shard's calls could time out.
    """

    def __init__(self, pause_ms: float) -> None:
        self._pause_ms = pause_ms
        self._count = 0  # of the terms in which this replica began a transfer; a declined one is repeated in its term
        self._term, self._began_ms = 0, float("-inf")  # of the last transfer
        self._led_term = 0
        self._lagged_ms = 0.0  # when that term began, or the preferred leader last lagged or was silent
        self._subject = (0, 0)  # of the count: the placement's version, and the preferred leader's process

    def advance(self, raft: Raft, catalog: Catalog, processes: dict[NodeId, int], now_ms: float) -> None:
        """Begin a transfer if one is due. `processes` has a number for each peer that changes with its restarts."""
        placement = catalog.placements[raft.group]
        if not (raft.is_leader and placement.shard.voters):
            return
        preferred = placement.shard.voters[0]
        subject = placement.version, processes.get(preferred, 0)
        if subject != self._subject or now_ms > self._began_ms + _MEMORY_PAUSES * self._pause_ms:
            self._subject, self._count = subject, 0
        progress = internal.followers(raft).get(preferred)
        if progress is None or not progress.has_caught_up or raft.term != self._led_term:
            self._led_term, self._lagged_ms = raft.term, now_ms
        may_stay = catalog.nodes[raft.node].state == "up"
        is_early = now_ms < self._lagged_ms + self._wait_ms() or internal.is_election_slow(raft, preferred)
        if now_ms < self._began_ms + self._pause_ms or (may_stay and is_early):
            return
        if reconciliation.transfer_to_preferred_leader(raft, catalog):
            self._count += raft.term != self._term
            self._term, self._began_ms = raft.term, now_ms

    def _wait_ms(self) -> float:
        """Return for how long the preferred leader must keep up before the next transfer."""
        doublings = self._count - _RETURNS_WITHOUT_WAIT
        return 0.0 if doublings < 0 else self._pause_ms * 2.0 ** min(doublings, _DOUBLINGS_MAX)
