"""Checks the catalog of a sharded cluster, and what nodes do by it, against the members that shards have committed."""

from collections import defaultdict

from aegis_replication._base.ids import CATALOG_GROUP, GroupId, LogIndex, NodeId
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.consensus.quorum import is_supported
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.errors import InvariantBroken
from aegis_replication.shard.catalog import Catalog


class CatalogChecker:
    """Knows each revision of the catalog, and the committed members of each group. Raises InvariantBroken."""

    def __init__(self) -> None:
        self.newest = Catalog()  # that any node has applied
        self._revisions: dict[LogIndex, Catalog] = {0: self.newest}
        # By group: the highest entry that any replica has committed, and the configuration there.
        self._commit_indexes: dict[GroupId, LogIndex] = defaultdict(int)
        self.members: dict[GroupId, Configuration] = defaultdict(Configuration)
        # By the incarnation of a data directory: the highest revision that its node has acted on.
        self._revisions_in_use: dict[int, LogIndex] = defaultdict(int)
        self.merged: set[GroupId] = set()  # the shards that the catalog has dropped

    def on_replica(self, raft: Raft) -> None:
        """Note what a replica has committed, and check the group's members if they have changed."""
        group, committed = raft.group, raft.log.committed
        if committed <= self._commit_indexes[group]:
            return
        before, after = self.members[group], raft.configurations.at(committed)[1]
        self._commit_indexes[group], self.members[group] = committed, after
        if after.placement < before.placement:
            detail = f"shard {group} goes from placement {before.placement} back to {after.placement}"
            raise InvariantBroken("no move is undone", detail)
        if after is not before:
            for shard in self.newest.placements:
                if group in (CATALOG_GROUP, shard):
                    self._check_majority(shard)

    def on_applied(self, node: NodeId, catalog: Catalog) -> None:
        """Check the catalog that `node` has applied: against other nodes', or against the one before if it is new."""
        if self._revisions.setdefault(catalog.revision, catalog) != catalog:
            raise InvariantBroken("machines agree", f"{node} has another catalog at revision {catalog.revision}")
        if catalog.revision <= self.newest.revision:
            return
        before, self.newest = self.newest, catalog
        _check_token_coverage(catalog)
        if reused := self.merged.intersection(catalog.placements):
            raise InvariantBroken("no shard id is reused", f"revision {catalog.revision} has {reused} again")
        self.merged |= before.placements.keys() - catalog.placements.keys()
        _check_replication_factor(before, catalog)
        for shard, old in before.placements.items():
            if (new := catalog.placements.get(shard)) is None:
                continue
            if len(set(old.shard.voters) - {*new.shard.voters, *new.wiped}) > 1:
                detail = (
                    f"revision {catalog.revision} moves shard {shard} from {old.shard.voters} to {new.shard.voters}"
                )
                raise InvariantBroken("no plan takes a majority", detail)
            self._check_majority(shard)

    def _check_majority(self, shard: GroupId) -> None:
        """Check that a majority of the shard's voters is told to keep it, and belongs to the cluster."""
        members = self.members[shard]
        keeping = self.members[CATALOG_GROUP].members.intersection(self.newest.placements[shard].holders)
        if members.voters and not is_supported(members.voters, members.outgoing, keeping):
            detail = f"only {sorted(keeping)} keep shard {shard}, whose voters are {members.voters} {members.outgoing}"
            raise InvariantBroken("no plan takes a majority", detail)

    def on_catalog_in_use(self, node: NodeId, incarnation: int, revision: LogIndex) -> None:
        """Check that a node acts on no older catalog than before, also after a restart. With 0 it acts on none."""
        before = self._revisions_in_use[incarnation]
        if 0 < revision < before:
            detail = f"{node} acts on revision {revision} after {before}"
            raise InvariantBroken("a node's catalog never goes back", detail)
        self._revisions_in_use[incarnation] = max(before, revision)

    def on_shard_opened(self, node: NodeId, incarnation: int, shard: GroupId) -> None:
        """Check that a node opens no shard which counts on another data directory of that name."""
        if self.members[shard].incarnations.get(node, incarnation) != incarnation:
            detail = f"{node} opens shard {shard}, which knows it by another directory"
            raise InvariantBroken("a wiped node votes in no shard", detail)

    def on_shard_freed(self, node: NodeId, shard: GroupId) -> None:
        """Check that neither the shard's committed members nor the newest catalog name the node that frees it."""
        if shard in self.merged:
            return
        members, holders = self.members[shard].members, self.newest.placements[shard].holders
        if node in members or node in holders:
            detail = f"{node} frees shard {shard}, whose members are {sorted(members)}, and its holders {holders}"
            raise InvariantBroken("a replica that counts is never freed", detail)


def _check_replication_factor(before: Catalog, after: Catalog) -> None:
    """Check that a new replication factor fits the nodes, and that only surplus replicas are dropped."""
    factor = after.sharding.replication_factor
    usable = {node for node, row in after.nodes.items() if row.state in ("up", "draining")}
    if before.revision and factor != before.sharding.replication_factor and factor > len(usable):
        detail = f"revision {after.revision} sets factor {factor} on {sorted(usable)}"
        raise InvariantBroken("the replication factor is kept", detail)
    for shard, old in before.placements.items():
        new = after.placements.get(shard, old)
        dropped = usable.intersection(old.shard.voters).difference(new.shard.voters, new.wiped)
        if dropped and len(new.shard.voters) < min(factor, len(old.shard.voters)):
            detail = f"revision {after.revision} leaves shard {shard} on {new.shard.voters} at factor {factor}"
            raise InvariantBroken("the replication factor is kept", detail)


def _check_token_coverage(catalog: Catalog) -> None:
    """Check that each shard begins where the one before it ends, from the first token to the last."""
    shards = sorted(catalog.shards, key=lambda shard: shard.start)
    if [*(shard.start for shard in shards), None] != [b"", *(shard.end for shard in shards)]:
        raise InvariantBroken("each token is covered once", f"revision {catalog.revision} has {shards}")
