"""Announcements, by which a shard has the status keys of an index flagged before it accepts a bypassing write.

An announcement visits the leader of each shard that holds a status key, and then returns to its origin, which unseals.
It carries all of its state, so a lost one is replaced by starting another.
"""

from collections.abc import Iterator

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._keys.indexes.marks import IndexMarks
from aegis_replication.shard.catalog import Catalog
from aegis_replication.shard.map import ShardMap
from aegis_replication.state_machine.commands import Batch
from aegis_replication.state_machine.index_commands import FlagStatus, UnsealIndex, status_keys_of


class Announcement(msgspec.Struct, frozen=True, array_like=True, tag=79):
    """The status keys that are still to be flagged, and the command for the origin after the last one."""

    keys: tuple[bytes, ...]
    unseal: UnsealIndex

    def destination(self, catalog: Catalog) -> GroupId:
        """Return the shard of the next step."""
        return _map_of(catalog).shard_for_key(self.keys[0]).id if self.keys else self.unseal.shard

    def step(self, shard: GroupId, catalog: Catalog) -> tuple[Batch, Announcement | None]:
        """Return the command for `shard`, and the announcement that may continue once it is applied."""
        if not self.keys:
            return Batch((self.unseal,) if shard == self.unseal.shard else ()), None
        shards = _map_of(catalog)
        own = [key for key in self.keys if shards.shard_for_key(key).id == shard]
        rest = tuple([key for key in self.keys if key not in own])
        return Batch(tuple(map(FlagStatus, own))), Announcement(rest, self.unseal)


def announcements_of(shard: GroupId, marks: IndexMarks) -> Iterator[Announcement]:
    """Yield an announcement for each index of `shard` for which a bypassing write waits."""
    for (prefix, name), index in marks.unsealing.items():
        yield Announcement(tuple(status_keys_of(prefix, name)), UnsealIndex(shard, 0, prefix, name, index.unsealing))


def _map_of(catalog: Catalog) -> ShardMap:
    """Return the shard map of `catalog`."""
    return ShardMap(catalog.sharding.strategy, catalog.shards)
