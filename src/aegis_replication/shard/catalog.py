"""The catalog of a sharded cluster as a value: its settings, its nodes, and where each shard should be."""

import msgspec
from msgspec.structs import replace

from aegis_replication.ids import GroupId, LogIndex, NodeId
from aegis_replication.log import NOTHING, EntryId
from aegis_replication.shard.map import Shard, Strategy
from aegis_replication.shard.planning import NodeState, Site

CATALOG_VOTERS = 5
"""How many nodes vote in the catalog's group. Further ones join it as learners."""

SHARDS_MAX = 256
"""The most shards that a cluster may begin with. Each costs heartbeats on the nodes that hold it."""


class Sharding(msgspec.Struct, frozen=True, gc=False):
    """The settings of a sharded cluster. Its founders give them, and the catalog keeps them."""

    strategy: Strategy = "hash"
    shard_count: int = 16
    replication_factor: int = 3
    auto_rebalance: bool = True  # whether replicas and leaders are moved for balance; repair doesn't depend on it
    replace_after_ms: int = 300_000  # for how long a node may be silent before its replicas are made anew elsewhere

    def describe(self) -> str:
        """Return the settings in which founders must agree. Peers compare this text: never change its form."""
        return (
            f"strategy = {self.strategy}, shard_count = {self.shard_count}, "
            f"replication_factor = {self.replication_factor}"
        )


class CatalogNode(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What the catalog holds of one node."""

    incarnation: int = 0  # of the only data directory that may hold replicas under this name; 0: not known yet
    site: Site = Site()
    wanted: NodeState = "up"  # as operators set it: "up", "draining" or "leaving"
    is_lost: bool = False  # silent for longer than `Sharding.replace_after_ms`
    is_removed: bool = False  # no member any more; it is forgotten when no shard counts on it

    @property
    def state(self) -> NodeState:
        """The node's state for plans."""
        return "lost" if self.is_lost or self.is_removed else self.wanted


class Placement(msgspec.Struct, frozen=True, array_like=True):
    """Where one shard should be, and how far it has got there.

    A placement is settled when the shard's own log has committed exactly the wanted voters, under this `version`.
    """

    shard: Shard
    holders: tuple[NodeId, ...]  # keep a replica: the voters that were settled last, and all that were wanted since
    version: int = 1  # rises whenever the set of wanted voters changes
    settled_version: int = 0  # 0: the shard is new, and `settled_voters` are its founders
    settled_voters: tuple[NodeId, ...] = ()
    committed: EntryId = NOTHING  # a committed entry at which `settled_voters` were the shard's only members
    wiped: tuple[NodeId, ...] = ()  # may still be members, by a directory that is gone; get no replica until settled
    why: str = ""  # the reason of the move under way

    @property
    def is_settled(self) -> bool:
        """Whether no move is under way."""
        return self.settled_version == self.version

    def moved_to(self, voters: tuple[NodeId, ...], why: str) -> "Placement":
        """Return the placement with other wanted voters. Another order alone only names another leader."""
        shard = replace(self.shard, voters=voters)
        if set(voters) == set(self.shard.voters):
            return replace(self, shard=shard)
        holders = tuple(sorted({*self.holders, *voters}))
        return replace(self, shard=shard, holders=holders, version=self.version + 1, why=why)

    def settled_at(self, committed: EntryId) -> "Placement":
        """Return the placement when the wanted voters are the only members at entry `committed`."""
        voters = tuple(sorted(self.shard.voters))
        return Placement(self.shard, voters, self.version, self.version, voters, committed)

    def without_directory_of(self, node: NodeId) -> "Placement":
        """Return the placement when the holder `node` has a new data directory, which has forgotten its votes.

        A holder that was to give up its replica keeps it in the place of `node`: it may be the only copy.
        """
        kept = [each for each in self.settled_voters if each in self.holders and each not in self.shard.voters]
        voters = tuple(each for each in (*self.shard.voters, *kept) if each != node)[: len(self.shard.voters)]
        moved = self.moved_to(voters, f"{node} has a new directory")
        return replace(moved, holders=tuple(each for each in moved.holders if each != node), wiped=(*self.wiped, node))


class Catalog(msgspec.Struct, frozen=True, array_like=True):
    """The state of the catalog's group. Never changes: each revision is a new value."""

    revision: LogIndex = 0  # the entry that made it; 0: the cluster has no shards yet
    sharding: Sharding = Sharding()
    nodes: dict[NodeId, CatalogNode] = {}
    placements: dict[GroupId, Placement] = {}
    is_rebalancing: bool = False  # an operator asked for balance, and it isn't reached yet
    moves: int = 0  # replicas that were copied to another node since the cluster began
    moved_bytes: int = 0  # their snapshots and logs

    @property
    def shards(self) -> list[Shard]:
        """The shards with their wanted voters."""
        return [placement.shard for placement in self.placements.values()]

    def held_by(self, node: NodeId) -> list[GroupId]:
        """Return the shards of which `node` has to keep a replica."""
        return [shard for shard, placement in self.placements.items() if node in placement.holders]
