"""The replica of a shard that the catalog places. That is all that a shard of a program's own machine needs."""

from collections.abc import Container
from typing import Any, Final, Protocol

from aegis_replication._base.ids import GroupId, NodeId
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import ManagementRequest, MergeShard, SetPolicy, SplitShard
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import Requested
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.sharding import move_targets, reconciliation
from aegis_replication._core.sharding.load import LoadMeter
from aegis_replication._core.sharding.saved_catalog import SavedCatalog
from aegis_replication.errors import ChangeRefused
from aegis_replication.log import NOTHING, EntryId
from aegis_replication.shard.catalog import Placement
from aegis_replication.shard.map import Shard
from aegis_replication.shard.reports import ReplicaReport
from aegis_replication.state_machine.base import Machine

FIXED_SHARDS: Final = "your own machine has a fixed number of hash shards, because only it could divide its state"


class OwnShards(Protocol):
    """The host's part in the shards of a program's own machine: a machine and its files for each replica."""

    def make(self, shard: Shard) -> Machine:
        """Return the unopened machine of a replica, with the files that the shard has on this node."""

    def drop(self, shard: GroupId) -> None:
        """Close the machine of a replica whose log is gone, and delete its files."""

    def keep_only(self, groups: Container[GroupId]) -> None:
        """Delete the files of all shards but `groups`. No machine is open yet."""


class PlacedReplica(Replica):
    """A Replica that follows the catalog, and reports to its leader. Its range of tokens never changes."""

    def __init__(self, saved: SavedCatalog, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._saved = saved
        self._meter = LoadMeter(self.machine, self.now_ms)

    @property
    def _placement(self) -> Placement:
        """The shard's placement in the catalog that this node acts on."""
        return self._saved.catalog.placements[self.group]

    @property
    def may_reconcile(self) -> bool:
        """Whether this replica may change the shard's members now."""
        return self.raft.is_leader

    def may_move_to(self, node: NodeId) -> bool:
        """Return whether `node` is connected and can read this shard's log."""
        target = self.raft.peer_infos.get(node)
        return target is not None and not move_targets.find_missing(self, target)

    def report(self) -> ReplicaReport:
        """Return this replica's report for the catalog's leader."""
        raft = self.raft
        has_converged = reconciliation.has_converged(raft, self._placement)
        self._meter.end_window(self.now_ms, raft.config.election_timeout_max_ms, self._saved.catalog.sharding)
        return ReplicaReport(
            keys=None,
            size_bytes=self.size_bytes,
            led_term=raft.term if raft.is_leader else 0,
            settled_version=self._placement.version if has_converged else 0,
            committed=EntryId(raft.term, raft.log.committed) if has_converged else NOTHING,
            load=self._meter.load if raft.is_leader else None,
            outdated_nodes=move_targets.find_outdated_nodes(self) if raft.is_leader else (),
        )

    def on_routed(self, event: Requested, effects: Effects) -> None:
        """Handle a request whose body starts with the shard's generation, which is always the first."""
        self._meter.count += 1
        body = event.body[wire.GENERATION.size :]
        self.on_request(Requested(event.connection, event.number, event.kind, event.group, body), effects)


def require_fixed_shards(request: ManagementRequest) -> None:
    """Raise ChangeRefused for a request that could change the number of shards."""
    is_resizing = isinstance(request, SetPolicy) and (request.split_bytes or request.adaptive or request.auto)
    if is_resizing or isinstance(request, SplitShard | MergeShard):
        raise ChangeRefused(f"{FIXED_SHARDS}: to change their number, copy the data into a new cluster")
