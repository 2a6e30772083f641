"""Reconciling the surviving copies of a storage engine's shards with the splits in one catalog.

An engine's state can't be read here, and each copy may precede or follow any split. So every shard that has been in a
split logs the range that the catalog gives it. That cancels a split which the catalog lacks, and completes the others.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._core.engines.shards.machine import Range, Reassign
from aegis_replication._core.engines.shards.own_replica import RECOVERY_GENERATIONS
from aegis_replication._core.sharding.shard_machine import Release, Split
from aegis_replication._core.transactions.engine_steps import RANGE_NAME
from aegis_replication.errors import UNDECODABLE
from aegis_replication.log import FORMAT_ENGINE_SPLITS, Entry, Kind
from aegis_replication.shard.catalog import Catalog, Placement
from aegis_replication.state_machine.base import SessionCommand
from aegis_replication.state_machine.sessions import piece_after_sessions

RangeChange: TypeAlias = Split | Release | Reassign

_PAYLOAD_DECODER: Final = msgspec.msgpack.Decoder(tuple[SessionCommand[bytes]])  # a change has an entry of its own
_CHANGE_DECODER: Final = msgspec.msgpack.Decoder(RangeChange)


class EngineRanges:
    """The ranges with which the shards of `catalog` continue. `changes` are from each shard's best copy."""

    def __init__(self, catalog: Catalog, changes: Mapping[GroupId, Iterable[RangeChange]]) -> None:
        self._shards = {shard.id: shard for shard in catalog.shards}
        self._changes = {shard: [*steps] for shard, steps in changes.items()}
        # For each shard without a copy whose data survives: the shard that still has to split it off.
        self.parents = {
            child: parent
            for child, placement in catalog.placements.items()
            for parent in changes
            if child not in changes and self._still_holds(parent, placement)
        }
        self.mismatched_shards = set(filter(self._has_lost_keys, changes))
        earlier = [each for logged in self._changes.values() for each in logged if isinstance(each, Reassign)]
        highest = max([each.generation for each in catalog.shards] + [each.generation for each in earlier], default=1)
        self._recoveries = highest // RECOVERY_GENERATIONS + 1

    def generation(self, group: GroupId) -> int:
        """Return the next generation of a shard that has been in a split.

        It is above all in its log, or else the catalog could take a replayed split for a new one.
        """
        return self._recoveries * RECOVERY_GENERATIONS + self._shards[group].generation % RECOVERY_GENERATIONS

    def reassignment(self, group: GroupId) -> Reassign | None:
        """Return the step that a shard must log; None if it has never been in a split."""
        shard = self._shards[group]
        if shard.generation == 1 and not self._changes.get(group):
            return None
        for child, parent in self.parents.items():
            if parent == group:
                return Reassign(shard.start, self._shards[child].end, self.generation(group), split_at=shard.end)
        return Reassign(shard.start, shard.end, self.generation(group))

    def _has_lost_keys(self, group: GroupId) -> bool:
        """Return whether a shard's copy has given up keys in a split that the catalog lacks."""
        end = self._shards[group].end
        return any(is_released and (end is None or at < end) for at, is_released in self._splits(group).items())

    def _still_holds(self, parent: GroupId, child: Placement) -> bool:
        """Return whether `child` was split off from `parent`, whose copy hasn't begun to prune its keys."""
        at, splits = child.shard.start, self._splits(parent)
        is_other_half = (self._shards[parent].end, self._shards[parent].generation) == (at, child.shard.generation)
        return is_other_half and (not splits[at] if at in splits else child.parent == parent)

    def _splits(self, group: GroupId) -> dict[bytes, bool]:
        """Return the token of each split that a shard's copy shows since its last recovery, and if it is released."""
        splits: dict[bytes, bool] = {}
        for change in self._changes.get(group, ()):
            match change:
                case Reassign(end=end, split_at=split_at):
                    splits = {at: at == end for at in (end, split_at) if at is not None}
                case Split(at=at):
                    splits[at] = False
                case Release() if splits:
                    splits[next(reversed(splits))] = True
        return splits


def saved_range(pieces: Iterable[bytes]) -> Reassign | None:
    """Return the range in a shard's snapshot, as the step that would set it; None if the snapshot has none."""
    if not (piece := piece_after_sessions(iter(pieces))).startswith(RANGE_NAME):
        return None
    saved = Range.load(piece)
    return Reassign(saved.start, saved.end, saved.generation, saved.split_at)


def logged_changes(entries: Iterable[Entry]) -> Iterator[RangeChange]:
    """Yield the steps in a shard's log that change its range."""
    for entry in entries:
        if entry.kind == Kind.COMMANDS and entry.format >= FORMAT_ENGINE_SPLITS:
            with suppress(*UNDECODABLE):
                yield _CHANGE_DECODER.decode(_PAYLOAD_DECODER.decode(entry.payload)[0].body)
