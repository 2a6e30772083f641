"""The followers that answer heartbeats, but are slow to acknowledge entries, because of their disks or links."""

from typing import Final, NamedTuple

from aegis_replication._base.ids import GroupId, NodeId

SLOW_MS: Final = 300.0
"""The shortest delay that is recorded, far above a healthy flush. It is fixed: no election timeout speeds up a disk."""

REMEMBERED_MS: Final = 15_000.0
"""How long a delay is remembered. It spans several of the slowest flushes, so a record lasts until the next one."""

_DEMAND_MS: Final = 3_000.0  # after which a group that has logged nothing gives up its share of the bandwidth


class _Demand(NamedTuple):
    """A group's use of saturated links."""

    bytes_per_ms: float
    waiting_bytes: int
    at_ms: float


class SlowPeers:
    """The recent delays of a node's peers. Its groups share this, because they share each peer's disk and link."""

    def __init__(self) -> None:
        self.delays: dict[NodeId, tuple[float, float]] = {}  # each peer's longest, and when it is forgotten
        self._shorter: dict[NodeId, tuple[float, float]] = {}  # likewise, of the much shorter delays since that one
        self.saturated_ms: dict[NodeId, float] = {}  # when each last reported that this node's data only trickles in
        self._demands: dict[GroupId, _Demand] = {}  # of the groups that have recently lacked bandwidth

    def record(self, peer: NodeId, delay_ms: float, now_ms: float) -> None:
        """Record that `peer` has owed an acknowledgement for `delay_ms`.

        A much shorter delay prolongs no long one, but takes its place when that expires.
        """
        earlier_ms = self.delay_ms(peer, now_ms)
        if delay_ms >= max(SLOW_MS, earlier_ms / 2):
            self.delays[peer] = max(delay_ms, earlier_ms), now_ms + REMEMBERED_MS
            self._shorter.pop(peer, None)
        elif delay_ms >= SLOW_MS:
            shorter_ms, _ = self._shorter.get(peer, (0.0, now_ms))
            self._shorter[peer] = max(delay_ms, shorter_ms), now_ms + REMEMBERED_MS

    def record_prompt(self, peer: NodeId) -> None:
        """Halve the delay of a peer that has acknowledged new entries within SLOW_MS, so that a few such end it."""
        delay_ms, until_ms = self.delays.pop(peer)
        self._shorter.pop(peer, None)
        if delay_ms >= 2 * SLOW_MS:
            self.delays[peer] = delay_ms / 2, until_ms

    def delay_ms(self, peer: NodeId, now_ms: float) -> float:
        """Return the longest recent delay of `peer`, or 0 if it hasn't been slow."""
        delay_ms, until_ms = self.delays.get(peer, (0.0, now_ms))
        if now_ms < until_ms:
            return delay_ms
        if peer in self._shorter:
            self.delays[peer] = self._shorter.pop(peer)
            return self.delay_ms(peer, now_ms)
        self.delays.pop(peer, None)
        return 0.0

    def forget(self, peer: NodeId) -> None:
        """Forget a peer whose connection has ended."""
        self.saturated_ms.pop(peer, None)
        self._shorter.pop(peer, None)
        self.delays.pop(peer, None)

    def lacks_bandwidth(self, voters: tuple[NodeId, ...], now_ms: float) -> bool:
        """Return whether each majority of `voters` needs a link that has recently been saturated."""
        self.saturated_ms = {peer: ms for peer, ms in self.saturated_ms.items() if now_ms - ms < REMEMBERED_MS}
        return 2 * len(self.saturated_ms.keys() & voters) >= len(voters)

    def share_bandwidth(self, group: GroupId, bytes_per_ms: float, waiting_bytes: int, now_ms: float) -> float:
        """Record a group's latest rate, and return its share of all groups' rates, so that all queues take as long."""
        self._demands = {other: each for other, each in self._demands.items() if now_ms - each.at_ms < _DEMAND_MS}
        self._demands[group] = _Demand(bytes_per_ms, waiting_bytes, now_ms)
        demands = self._demands.values()
        return sum(each.bytes_per_ms for each in demands) * waiting_bytes / sum(each.waiting_bytes for each in demands)

    def majority_delay_ms(self, voters: tuple[NodeId, ...], without: NodeId, now_ms: float) -> float:
        """Return the delay of the quickest majority of `voters` that lacks the node `without`, or else of the rest."""
        delays = sorted(self.delay_ms(each, now_ms) for each in voters if each != without)
        return max(delays[: len(voters) // 2 + 1], default=0.0)
