"""Mutants of opening, reconciling and freeing shard replicas according to the catalog."""

from typing import Any, Final

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.sharding import orders, reconciliation
from aegis_replication._core.sharding.catalog_machine import catalog_of
from aegis_replication._core.sharding.engine import ShardedEngine
from aegis_replication._core.sharding.freeing import ReplicaDeletion
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication._core.sharding.saved_catalog import SavedCatalog
from aegis_replication.shard.catalog import Catalog, Placement
from aegis_replication.shard.planning import _Plan
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead

_SHARD_COUNT: Final = 4


def act_on_unsaved_catalog(saved: SavedCatalog, effects: Effects) -> bool:
    """Act on whatever the catalog's machine shows, also while it replays old entries."""
    before, saved.catalog = saved.catalog, catalog_of(saved._home.machine)
    return saved.catalog.revision != before.revision


def _place_before_replica_freed(survey: NodeReports, node: NodeId, placement: Placement, catalog: Catalog) -> str:
    """Let a shard be placed on any node that answers."""
    return "" if node in survey.reports else f"{node} doesn't answer"


def _skip_pause_after_freeing(freeing: ReplicaDeletion, shard: GroupId, now_ms: float) -> None:
    """Let a shard come back as soon as the disk holds nothing of it."""
    freeing.until_ms[shard] = now_ms


def _free_old_replicas_early(moved_to: Any, placement: Placement, voters: tuple[NodeId, ...], why: str) -> Placement:
    """Return a placement that lets the old voters go at once."""
    moved: Placement = moved_to(placement, voters, why)
    return replace(moved, holders=tuple(sorted(voters)))


SHARD_MUTANTS = (
    Mutant(
        "factor_not_checked",
        "a replication factor is accepted although there are too few nodes for it",
        (instead(orders, "check_factor", lambda factor, catalog, node_reports: None),),
        _SHARD_COUNT,
        scenario="replication-factor",
    ),
    Mutant(
        "live_replica_dropped",
        "a lower replication factor drops a live replica and keeps an unreachable one",
        (instead(_Plan, "_drop_priority", lambda plan, shard, node: node),),
        _SHARD_COUNT,
        scenario="replication-factor",
    ),
    Mutant(
        "catalog_not_saved",
        "a node acts on a catalog that its disk doesn't hold as a snapshot, and so on older ones after a restart",
        (instead(SavedCatalog, "advance", act_on_unsaved_catalog),),
        _SHARD_COUNT,
    ),
    Mutant(
        "new_directory_takes_places",
        "a node with a new data directory opens the shards that the catalog placed on its lost one",
        (instead(ShardedEngine, "_is_in_catalog", lambda engine: engine.node in engine.catalog.nodes),),
        _SHARD_COUNT,
    ),
    Mutant(
        "placed_before_freed",
        "a shard is placed on a node again that has yet to free its earlier replica",
        (instead(NodeReports, "placement_refusal", _place_before_replica_freed),),
        _SHARD_COUNT,
    ),
    Mutant(
        "no_pause_after_freeing",
        "a shard may come back to a node while messages of its freed replica are on their way",
        (instead(ReplicaDeletion, "on_dropped", _skip_pause_after_freeing),),
        _SHARD_COUNT,
    ),
    Mutant(
        "known_committed_ignored",
        "an empty replica votes for a member that lacks what the catalog knows to be committed",
        (instead(Raft, "on_known_committed", lambda raft, entry: None),),
        _SHARD_COUNT,
    ),
    Mutant(
        "outdated_leader_steers",
        "a shard's leader changes members by an older placement than its log has",
        (instead(reconciliation, "is_outdated", lambda placement, configuration: False),),
        _SHARD_COUNT,
    ),
    Mutant(
        "freed_before_settled",
        "a node frees its replica when the move begins, while the shard still counts on it",
        (around(Placement, "moved_to", _free_old_replicas_early),),
        _SHARD_COUNT,
    ),
)
