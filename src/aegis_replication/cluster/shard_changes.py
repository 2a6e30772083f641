"""Derive shard change events from two consecutive overviews."""

from collections.abc import Iterator
from typing import Literal

import msgspec

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.protocol.management import MoveRow, ShardOverview, ShardRow


class ShardChange(msgspec.Struct, frozen=True):
    """An event: a shard has begun or ended a move, was split off or merged away, is under-replicated, or recovered."""

    kind: Literal["moving", "moved", "split_off", "merged", "under_replicated", "replicated"]
    shard: GroupId
    copies: tuple[NodeId, ...]  # the nodes that hold it as voters now, and answer
    sources: tuple[NodeId, ...] = ()  # of a move: the nodes that lose their replica
    targets: tuple[NodeId, ...] = ()  # of a move: the nodes that get one


def shard_changes(before: ShardOverview, after: ShardOverview) -> Iterator[ShardChange]:
    """Yield the changes from `before` to `after`. A move completed entirely in between yields only "moved"."""
    old_rows = {row.id: row for row in before.shards}
    old_moves, moves = ({move.shard: move for move in each.moving} for each in (before, after))
    for shard in sorted(old_rows.keys() - {row.id for row in after.shards}):
        yield ShardChange("merged", shard, ())
    for row in after.shards:
        old_row, old_move, move = old_rows.get(row.id, row), old_moves.get(row.id), moves.get(row.id)
        was_short, is_short = row.id in before.under_replicated, row.id in after.under_replicated
        if row.id not in old_rows:
            yield ShardChange("split_off", row.id, row.copies)
        if is_short and not was_short:
            yield ShardChange("under_replicated", row.id, row.copies)
        old, new = _settled_voters(old_row, old_move), _settled_voters(row, move)
        if old != new:
            yield ShardChange("moved", row.id, row.copies, tuple(sorted(old - new)), tuple(sorted(new - old)))
        if move is not None and set(old_row.voters) != set(row.voters):
            yield ShardChange("moving", row.id, row.copies, move.sources, move.targets)
        if was_short and not is_short:
            yield ShardChange("replicated", row.id, row.copies)


def _settled_voters(row: ShardRow, move: MoveRow | None) -> set[NodeId]:
    """Return the voters that a shard had before `move`, which is under way; without one, its voters."""
    return set(row.voters) if move is None else {*row.voters, *move.sources} - set(move.targets)
