"""The room that this node and its peers have for more data, and what follows from it for each group.

A group refuses what adds data while no majority of its voters has room. A storage engine stops on a full disk, so
its group already refuses while one connected voter has none.

Reports are soft state. A node repeats its report while its room is scarce, and a node without a current report, such as
an earlier release, counts as having room.
"""

from collections.abc import Iterable, Sequence
from math import inf
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.messages import RoomReport
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import RoomMeasured
from aegis_replication._core.replica.replica import Replica

PLENTY_BYTES: Final = 1024 * 1024 * 1024
"""The room from which a node limits no writes, and sends no reports."""

_PLENTY: Final = RoomReport(PLENTY_BYTES)
_REPORT_LIFE_MS: Final = 10_000.0
_WHY_CHARACTERS_MAX: Final = 512
# A pending byte will take room in the log, the next snapshot and the history, and reports lag behind.
_PENDING_DIVISOR: Final = 8
_PENDING_BYTES_MIN: Final = 512 * 1024  # so that deletes keep their pace


class Rooms:
    """The last known room of each node. It sets `shortage` and the intake's limit in the replicas."""

    def __init__(self, node: NodeId, home_group: GroupId) -> None:
        self._node, self._home_group = node, home_group
        self._own = _PLENTY
        self._is_own_partial = False
        self._reports: dict[NodeId, tuple[RoomReport, float]] = {}  # by peer, with the time of arrival
        self._connected: dict[NodeId, None] = {}

    @property
    def least_bytes(self) -> int:
        """The least room of any node, at most PLENTY_BYTES."""
        return min([self._own.room_bytes, *(report.room_bytes for report, _ in self._reports.values())])

    @property
    def lacks_room(self) -> bool | None:
        """Whether this node has no room for more data; None if that depends on shards that it hasn't loaded yet."""
        return self._own.room_bytes < 0 or (None if self._is_own_partial else False)

    @property
    def spare_bytes(self) -> int | None:
        """The bytes of further data that this node has room for; None if it has plenty."""
        return self._own.room_bytes if self._own.room_bytes < PLENTY_BYTES else None

    def on_measured(self, event: RoomMeasured, now_ms: float, effects: Effects) -> None:
        """Record this node's room, report it unless it remains plenty, and forget outdated reports."""
        before, self._own = self._own, RoomReport(min(event.room_bytes, PLENTY_BYTES), event.why)
        self._is_own_partial = event.is_partial
        if before != _PLENTY or self._own != _PLENTY:
            self._send(self._connected, effects)
        self._reports = {peer: each for peer, each in self._reports.items() if now_ms - each[1] < _REPORT_LIFE_MS}

    def on_report(self, peer: NodeId, report: RoomReport, now_ms: float) -> None:
        """Record the room of a peer."""
        self._reports.pop(peer, None)
        if report.room_bytes < PLENTY_BYTES:
            self._reports[peer] = replace(report, why=report.why[:_WHY_CHARACTERS_MAX]), now_ms

    def on_connected(self, peer: NodeId, peer_info: PeerInfo, effects: Effects) -> None:
        """Count a peer for majorities, and tell it at once if room is scarce."""
        self._connected[peer] = None
        if self._own != _PLENTY:
            self._send([peer], effects)

    def on_disconnected(self, peer: NodeId) -> None:
        """Stop counting a peer for majorities, and forget its report: it may return with more room."""
        self._connected.pop(peer, None)
        self._reports.pop(peer, None)

    def _send(self, peers: Iterable[NodeId], effects: Effects) -> None:
        """Send this node's report to `peers`."""
        effects.messages += [(peer, self._home_group, self._own) for peer in peers]

    def majority_bytes(self, replica: Replica) -> float:
        """Return the room that a majority of the replica's group has; infinite if that is plenty, and so unknown."""
        room_bytes = self._deciding_for(replica)[0]
        return room_bytes if room_bytes < PLENTY_BYTES else inf

    def limit(self, replicas: Sequence[Replica]) -> None:
        """Tell each replica why its group lacks room, and how many bytes may be pending."""
        for replica in replicas:
            room_bytes, node, why = self._deciding_for(replica)
            replica.own_shortage = self._own.why
            replica.shortage = f"node {node} has no room for more data: {why}" if room_bytes < 0 else ""
            share = max(room_bytes // _PENDING_DIVISOR, _PENDING_BYTES_MIN) // len(replicas)
            replica.intake.pending_bytes_max = share if room_bytes < PLENTY_BYTES else None

    def _deciding_for(self, replica: Replica) -> tuple[int, NodeId, str]:
        """Return `_deciding` for the replica's group. During a change of voters, both majorities need room."""
        configuration = replica.raft.configuration
        quorums = [configuration.voters, configuration.outgoing]
        if replica.intake.needs_room_on_all_voters:
            quorums += [(node,) for node in (*configuration.voters, *configuration.outgoing)]
        return min(map(self._deciding, quorums))

    def _deciding(self, voters: Sequence[NodeId]) -> tuple[int, NodeId, str]:
        """Return the room, the id and the reason of the tightest voter in the majority with the most room."""
        reports = {node: self._report_of(node) for node in voters if node == self._node or node in self._connected}
        rooms = sorted(((report.room_bytes, node, report.why) for node, report in reports.items()), reverse=True)
        return min(rooms[: len(voters) // 2 + 1], default=(PLENTY_BYTES, "", ""))

    def _report_of(self, node: NodeId) -> RoomReport:
        """Return the current report of a node."""
        return self._own if node == self._node else self._reports.get(node, (_PLENTY,))[0]
