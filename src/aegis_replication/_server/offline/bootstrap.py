"""The bootstrap snapshots of a sharded cluster after a restore, a recovery, or the change to shards."""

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
from aegis_replication._core.sharding.catalog_machine import catalog_machine, catalog_of
from aegis_replication.log import SnapshotMeta
from aegis_replication.shard.catalog import (
    CATALOG_VOTERS,
    FIRST_ENTRY,
    FIRST_SHARD,
    Catalog,
    CatalogNode,
    Placement,
    Sharding,
)
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.sessions import SessionMachine
from aegis_replication.storage.snapshots import FileSnapshots


class ShardBootstrap(msgspec.Struct):
    """A new cluster that knows nothing of the old nodes. Call `add_shard` for each shard, then `catalog`."""

    incarnations: Mapping[NodeId, int]  # of all its nodes; 0: not known yet
    origin: int
    placements: dict[GroupId, Placement] = {}

    def add_shard(self, shard: Shard, meta: SnapshotMeta, version: int = 1) -> SnapshotMeta:
        """Place a shard on its voters, and return the meta with which each of them saves the state of `meta`."""
        self.placements[shard.id] = Placement(shard, (), version).settled_at(meta.id)
        return with_configuration(meta, replace(self._configuration(meta, shard.voters), placement=version))

    def add_child(self, shard: Shard, parent: GroupId) -> None:
        """Place a shard without a state on its voters, which copy that from their frozen replicas of `parent`."""
        voters = tuple(sorted(shard.voters))
        self.placements[shard.id] = Placement(
            shard, voters, settled_voters=voters, committed=FIRST_ENTRY, parent=parent
        )

    def catalog(
        self, machine: Any, meta: SnapshotMeta, note: Intervention, addresses: Mapping[NodeId, str]
    ) -> tuple[SnapshotMeta, list[bytes]]:
        """Return the meta and the pieces of the new catalog. `machine` holds the old one, whose settings stay."""
        names = sorted(self.incarnations)
        nodes = {node: CatalogNode(self.incarnations[node]) for node in names}
        placements = dict(sorted(self.placements.items()))
        old = catalog_of(machine)
        machine.inner.catalog = Catalog(meta.index, old.sharding, nodes, placements, heirs=old.heirs, pinned=old.pinned)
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
        return with_configuration(meta, configuration), list(machine.freeze())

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


def first_catalog(sharding: Sharding, meta: SnapshotMeta, generation: int = 1) -> SessionMachine:
    """Return the catalog's machine for a group without shards whose state at `meta` becomes the only shard.

    The shard is settled on the group's voters, with the entry of `meta` committed. The manager splits it later.
    """
    members, machine = decode_configuration(meta.configuration), catalog_machine()
    nodes = {node: CatalogNode(members.incarnations.get(node, 0)) for node in sorted(members.members)}
    placement = Placement(Shard(FIRST_SHARD, generation=generation, voters=members.voters), ()).settled_at(meta.id)
    catalog: Any = machine.inner
    catalog.catalog = Catalog(meta.index, sharding, nodes, {FIRST_SHARD: placement})
    return machine


def first_shard_meta(meta: SnapshotMeta) -> SnapshotMeta:
    """Return the meta of the shard in `first_catalog`: the group's voters, without what only the home group keeps."""
    old = decode_configuration(meta.configuration)
    configuration = Configuration(
        old.voters,
        incarnations={node: known for node, known in old.incarnations.items() if node in old.voters},
        lease_ms=old.lease_ms,
        format=old.format,
        origin=old.origin,
        placement=1,
        needs_lift=old.needs_lift,
    )
    return with_configuration(meta, configuration)


def with_configuration(meta: SnapshotMeta, configuration: Configuration) -> SnapshotMeta:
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
