"""The bootstrap snapshots of a sharded cluster after a restore or a recovery."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.configuration import (
    INTERVENTIONS_KEPT,
    Configuration,
    Intervention,
    decode_configuration,
)
from aegis_replication._core.sharding.catalog_machine import catalog_of
from aegis_replication.log import SnapshotMeta
from aegis_replication.shard.catalog import CATALOG_VOTERS, Catalog, CatalogNode, Placement
from aegis_replication.shard.map import Shard
from aegis_replication.storage.snapshots import FileSnapshots


class ShardBootstrap(msgspec.Struct):
    """A new cluster that knows nothing of the old nodes. Call `add_shard` for each shard, then `catalog`."""

    incarnations: Mapping[NodeId, int]  # of all its nodes; 0: not known yet
    origin: int
    placements: dict[GroupId, Placement] = {}

    def add_shard(self, shard: Shard, meta: SnapshotMeta) -> SnapshotMeta:
        """Place a shard on its voters, and return the meta with which each of them saves the state of `meta`."""
        self.placements[shard.id] = Placement(shard, ()).settled_at(meta.id)
        return _with_configuration(meta, replace(self._configuration(meta, shard.voters), placement=1))

    def catalog(
        self, machine: Any, meta: SnapshotMeta, note: Intervention, addresses: Mapping[NodeId, str]
    ) -> tuple[SnapshotMeta, list[bytes]]:
        """Return the meta and the pieces of the new catalog. `machine` holds the old one, whose settings stay."""
        names = sorted(self.incarnations)
        nodes = {node: CatalogNode(self.incarnations[node]) for node in names}
        placements = dict(sorted(self.placements.items()))
        machine.inner.catalog = Catalog(meta.index, catalog_of(machine).sharding, nodes, placements)
        members = self._configuration(meta, names)
        configuration = replace(
            members,
            voters=tuple(names[:CATALOG_VOTERS]),
            learners=tuple(names[CATALOG_VOTERS:]),
            founders=tuple(names),
            addresses={node: addresses[node] for node in names if node in addresses},
            interventions=(*members.interventions, note)[-INTERVENTIONS_KEPT:],
            needs_lift=False,  # the catalog issues no versions
        )
        return _with_configuration(meta, configuration), list(machine.freeze())

    def _configuration(self, meta: SnapshotMeta, voters: Iterable[NodeId]) -> Configuration:
        """Return the configuration of `meta` with `voters` as its only members, no lease, and a lift due."""
        names = tuple(sorted(voters))
        return replace(
            decode_configuration(meta.configuration),
            voters=names,
            outgoing=(),
            learners=(),
            addresses={},
            incarnations={node: self.incarnations[node] for node in names if self.incarnations[node]},
            promotions={},
            founders=(),
            lease_ms=0,
            origin=self.origin,
        ).requiring_lift()


def _with_configuration(meta: SnapshotMeta, configuration: Configuration) -> SnapshotMeta:
    """Return `meta` as if its last entry were `configuration`."""
    return replace(meta, configuration=configuration.encode(), configuration_index=meta.index)


def save_snapshot(snapshots: FileSnapshots, group: GroupId, meta: SnapshotMeta, pieces: Iterable[bytes]) -> None:
    """Save a snapshot durably, or leave nothing of it."""
    writer = snapshots.create(group, meta)
    try:
        for piece in pieces:
            writer.write(piece)
        writer.finish()
    except BaseException:
        writer.abort()
        raise
