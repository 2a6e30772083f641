"""The moves and replicas of a shard overview, as `aegis shard` and the status page show them."""

from collections.abc import Iterable

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.protocol.management import MoveRow, ShardOverview, ShardRow


class Step(msgspec.Struct, frozen=True):
    """One move that is under way or planned. The names of the fields are API: `-o json` prints them."""

    shard: GroupId
    what: str  # "replica" or "leader"
    sources: tuple[NodeId, ...]
    targets: tuple[NodeId, ...]
    size_bytes: int  # of what is copied
    copied_bytes: int | None  # None: it hasn't begun
    why: str


def move_steps(overview: ShardOverview) -> list[Step]:
    """Return the moves that are under way, then the planned ones."""
    steps = [
        Step(row.shard, "replica", row.sources, row.targets, row.size_bytes, row.copied_bytes, row.why)
        for row in overview.moving
    ]
    voters, sizes = {row.id: row.voters for row in overview.shards}, {row.id: row.size_bytes for row in overview.shards}
    for move in overview.planned:
        before, voters[move.shard] = voters[move.shard], move.voters
        sources = tuple(node for node in before if node not in move.voters)
        targets = tuple(node for node in move.voters if node not in before)
        if sources or targets:
            steps.append(
                Step(move.shard, "replica", sources, targets, sizes[move.shard] * len(targets), None, move.why)
            )
        else:
            steps.append(Step(move.shard, "leader", before[:1], move.voters[:1], 0, None, move.why))
    return steps


def replica_state(node: NodeId, shard: ShardRow, move: MoveRow | None) -> str:
    """Return the state of the replica of `shard` on `node`.

    The marks are "L" leader, "o" follower, "!" missing, "+" arriving, "-" leaving, and "." if there should be none.
    """
    is_leaving = move is not None and node in move.sources
    if move is not None and node in move.targets:
        return "L+" if node == shard.leader else "+"
    if node not in shard.voters and not is_leaving:
        return "."
    return ("L" if node == shard.leader else "o" if node in shard.copies else "!") + ("-" if is_leaving else "")


def named_shards(shards: Iterable[GroupId]) -> str:
    """Return "shard 2" or "shards 2, 5, 7"."""
    names = [str(shard) for shard in sorted(shards)]
    return f"{'shard' if len(names) == 1 else 'shards'} {', '.join(names)}"
