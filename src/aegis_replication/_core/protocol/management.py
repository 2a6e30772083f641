"""Shard management requests and replies: routes for clients, and status and commands for operators."""

from typing import Literal, TypeAlias

import msgspec

from aegis_replication._base.ids import GroupId, LogIndex, NodeId
from aegis_replication._base.typed_decoders import Decoder, decoder_of
from aegis_replication.errors import InvalidArgument
from aegis_replication.shard.catalog import Sharding
from aegis_replication.shard.map import Shard, Strategy
from aegis_replication.shard.planning import Move, NodeState


class Routes(msgspec.Struct, frozen=True, array_like=True):
    """The answer to ROUTES: the shard map as one node knows it."""

    revision: LogIndex  # of the catalog: the higher one is the newer
    strategy: Strategy
    shards: list[Shard]
    addresses: dict[NodeId, str]  # where clients connect, as far as the node knows
    # For each shard that has merged: the one that has its sessions. A retry goes there with the generation 0.
    heirs: dict[GroupId, GroupId] = {}


# --- requests of operators, to the catalog's leader -----------------------------------------------------------------


class _Request(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A tagged array. Every request is idempotent and is answered with a ShardOverview."""


class Describe(_Request, frozen=True, tag="describe"):
    """Request the overview without changing anything."""


class SetNodeState(_Request, frozen=True, tag="node"):
    """Drain a node ("draining"), decommission it ("leaving"), or cancel either ("up")."""

    node: NodeId
    state: Literal["up", "draining", "leaving"]
    is_dry_run: bool = False


class MoveReplica(_Request, frozen=True, tag="move"):
    """Move the replica of `shard` from the node `source` to the node `target`."""

    shard: GroupId
    source: NodeId
    target: NodeId
    is_dry_run: bool = False


class SplitShard(_Request, frozen=True, tag="split"):
    """Split `shard` unless it is past `generation`. The new shard starts at the key `at`; None: at the midpoint."""

    shard: GroupId
    generation: int
    at: bytes | None = None
    is_dry_run: bool = False


class MergeShard(_Request, frozen=True, tag="merge"):
    """Merge `shard` into its neighbour `into`, unless it has merged already. None: into the smaller neighbour."""

    shard: GroupId
    into: GroupId | None = None
    is_dry_run: bool = False


class Rebalance(_Request, frozen=True, tag="rebalance"):
    """Move replicas and leaders until they are balanced, even if `auto_rebalance` is off."""

    is_dry_run: bool = False


class SetPolicy(_Request, frozen=True, tag="policy"):
    """Change settings in the catalog. None leaves a setting unchanged."""

    auto_rebalance: bool | None = None
    replace_after_ms: int | None = None
    split_bytes: int | None = None
    auto: bool | None = None
    adaptive: bool | None = None
    busy_requests: int | None = None


class SetReplicationFactor(_Request, frozen=True, tag="factor"):
    """Change the number of replicas of every shard."""

    factor: int
    is_dry_run: bool = False


ManagementRequest: TypeAlias = (
    Describe | SetNodeState | MoveReplica | SplitShard | MergeShard | Rebalance | SetPolicy | SetReplicationFactor
)


class EnableShards(_Request, frozen=True, tag="shards"):
    """Shard a running cluster. This is an ADMIN request, like a membership change, and returns a ShardingPlan."""

    sharding: Sharding  # in the form of `to_stored`, like that of the answer
    is_dry_run: bool = False


class ShardingPlan(msgspec.Struct, frozen=True):
    """The answer to EnableShards: the change that is committed, or after a dry run, the one that would be."""

    sharding: Sharding  # if `was_sharded`, the settings that the cluster has
    voters: tuple[NodeId, ...]  # hold the first shard, which has all keys
    notes: tuple[str, ...] = ()  # for people: what to know before the change
    was_sharded: bool = False  # whether the cluster was sharded already, so that the request changed nothing


# --- the answer; the names of its fields are API --------------------------------------------------------------------


class ShardRow(msgspec.Struct, frozen=True):
    """One shard, as the catalog's leader sees it."""

    id: GroupId
    voters: tuple[NodeId, ...]  # the nodes that should hold it; the first of them should lead
    copies: tuple[NodeId, ...]  # the nodes that hold it as voters, and answer
    leader: NodeId | None
    keys: int | None  # None: the shards hold a program's own machine
    size_bytes: int  # of one replica's snapshot and log
    start: bytes = b""  # its first token; with "range" that is a key
    generation: int = 1  # rises with each split and merge
    load: int = 0  # requests per second, at its leader
    why: str = ""  # the reason for its last split, merge, move or change of the preferred leader


class NodeRow(msgspec.Struct, frozen=True):
    """One node, as the catalog's leader sees it."""

    node: NodeId
    state: NodeState
    is_answering: bool
    silent_ms: float  # since its last report, or since the catalog's leader was elected
    host: str
    zone: str
    replicas: int  # how many it has to keep now
    leaders: int
    size_bytes: int
    freeing: int  # replicas that have moved away and aren't freed yet
    load: int = 0  # requests per second, of the shards that it leads


class MoveRow(msgspec.Struct, frozen=True):
    """A move that is under way."""

    shard: GroupId
    sources: tuple[NodeId, ...]  # lose their replica
    targets: tuple[NodeId, ...]  # get one
    why: str
    copied_bytes: int
    size_bytes: int


class ShardOverview(msgspec.Struct, frozen=True):
    """The shards and nodes of a cluster. After a dry run: as they would be if the request had been accepted."""

    revision: LogIndex
    sharding: Sharding
    shards: tuple[ShardRow, ...]
    nodes: tuple[NodeRow, ...]
    under_replicated: tuple[GroupId, ...]  # shards with fewer copies than the replication factor
    moving: tuple[MoveRow, ...]
    planned: tuple[Move, ...]  # not begun yet; one that keeps the set of voters only names another leader
    remaining_s: float  # an estimate for all of `moving` and `planned`
    moves: int  # replicas that were copied to another node since the cluster began
    moved_bytes: int
    notes: tuple[str, ...]  # for people: what the manager waits for, and what it can't reach
    splitting: tuple[GroupId, ...] = ()  # shards that are to split, or whose new part isn't settled yet
    splits: int = 0  # since the cluster began
    merging: dict[GroupId, GroupId] = {}  # for each shard that is ordered to merge: its receiver
    merges: int = 0  # since the cluster began
    online_split_bytes: int | None = None  # for an engine with `shard_by`: the size above which a shard splits now

    @property
    def keys(self) -> int | None:
        """The number of keys in all shards; None if they hold a program's own machine."""
        counts = [row.keys for row in self.shards if row.keys is not None]
        return sum(counts) if len(counts) == len(self.shards) else None

    @property
    def is_at_rest(self) -> bool:
        """Whether no move, split or merge is due or in progress, and each reachable preferred leader leads."""
        return not (self.moving or self.planned or self.splitting or self.merging) and all(
            row.leader in row.voters and (row.leader == row.voters[0] or row.voters[0] not in row.copies)
            for row in self.shards
        )


def encode_management(request: ManagementRequest | EnableShards) -> bytes:
    """Return the body of a MANAGE request."""
    return msgspec.msgpack.encode(request)


decode_management: Decoder[ManagementRequest] = decoder_of(
    ManagementRequest, "not a request about shards", InvalidArgument
)
"""Decodes the body of a MANAGE request."""

decode_overview: Decoder[ShardOverview] = decoder_of(ShardOverview, "malformed overview of shards")
"""Decodes the reply to a MANAGE request. Raises ProtocolError if it is malformed."""

decode_plan: Decoder[ShardingPlan] = decoder_of(ShardingPlan, "malformed plan for shards")
"""Decodes the reply to EnableShards. Raises ProtocolError if it is malformed."""

decode_routes: Decoder[Routes] = decoder_of(Routes, "malformed routes")
"""Decodes the reply to a ROUTES request. Raises ProtocolError if it is malformed."""
