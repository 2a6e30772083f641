"""Reads of level "one": a node never shows less than it could show before, also after its restart."""

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.replica.replica import Replica
from aegis_replication.errors import InvariantBroken


class MonotonicReadChecker:
    """The newest state of one group that each node was ready to show to readers who take any committed state."""

    def __init__(self) -> None:
        self._readable_indexes: dict[NodeId, LogIndex] = {}

    def on_turn(self, node: NodeId, replica: Replica) -> None:
        """Raise InvariantBroken if `node` would show an older state than before."""
        if not replica.raft.may_show(replica.applied):
            return
        before = self._readable_indexes.get(node, 0)
        if replica.applied < before:
            raise InvariantBroken(
                "level one never goes back", f"{node} shows entry {replica.applied}, and showed {before} before"
            )
        self._readable_indexes[node] = replica.applied

    def forget(self, node: NodeId) -> None:
        """Note that the disk of `node` is another one now."""
        self._readable_indexes.pop(node, None)
