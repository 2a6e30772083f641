"""The scenarios in which leaders raise the floor often. In all others they never do.

In "old-copy", a voter starts on an old copy of its directory, and meets only voters that lack a committed write. It
must not elect one of them. "floors" and "floors-shards" have the usual faults, which must cost no voter its vote.
"""

from random import Random
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.ids import NodeId
from aegis_replication.log import EntryId
from aegis_replication.simulation.cluster import GROUP, Cluster
from aegis_replication.simulation.driver import Options
from aegis_replication.simulation.faults.wrong_data import copy_disk
from aegis_replication.simulation.network import CALM
from aegis_replication.simulation.plan import Plan
from aegis_replication.simulation.replication import RECOVERY_MS, ReplicationRun
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.shards.scenario import ShardedRun
from aegis_replication.simulation.subject import KeyValueSubject
from aegis_replication.simulation.variants import Variant
from aegis_replication.state_machine.sessions import IDLE_MS, SESSIONS_MAX

FLOOR_EVERY_MS: Final = 100.0
_WAIT_TIMEOUTS: Final = 10  # maximum election timeouts in which the old copy must elect nobody


class FloorCluster(Cluster):
    """A Cluster whose leaders raise the floor."""

    _floor_every_ms = FLOOR_EVERY_MS


class ShardedFloorCluster(ShardedCluster):
    """A ShardedCluster whose leaders raise the floor."""

    _floor_every_ms = FLOOR_EVERY_MS


class FloorRun(ReplicationRun):
    """A ReplicationRun with floors."""

    counted = (*ReplicationRun.counted, "floor_raised")
    cluster_type = FloorCluster


class ShardedFloorRun(ShardedRun):
    """A ShardedRun with floors."""

    counted = (*ShardedRun.counted, "floor_raised")
    cluster_type = ShardedFloorCluster


class OldCopyRun(FloorRun):
    """A FloorRun whose usual faults begin after a voter has returned from an old copy."""

    counted = (*FloorRun.counted, "vote_below_floor")

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options, KeyValueSubject(), Variant("old-copy", "", "old copy", 0.0, _short_plan))

    def start(self) -> None:
        """Commit a write on a bare majority, roll one of its disks back, and start that node with the other voters."""
        cluster = self.cluster
        victim, *others = cluster.clock.random("old copy").sample(cluster.nodes, self.plan.nodes)
        lagging, holders = others[: len(others) // 2], others[len(others) // 2 :]
        cluster.put("day", "monday")
        cluster.recover(within_ms=RECOVERY_MS)
        copied = cluster.hosts[victim].replica(GROUP).raft.log.last
        put_back = copy_disk(cluster, victim)
        cluster.put("day", "tuesday")
        cluster.wait_until(lambda: all(self._stored_floor(node) > copied for node in others), "floor above the copy")
        for node in lagging:
            cluster.crash(node)
        cluster.put("day", "wednesday")
        for node in holders:
            cluster.crash(node)
        put_back()
        for node in lagging:
            cluster.start(node)
        cluster.run(_WAIT_TIMEOUTS * self.plan.config().election_timeout_max_ms)
        cluster.recover(within_ms=RECOVERY_MS)
        super().start()

    def _stored_floor(self, node: NodeId) -> EntryId:
        """Return the floor that is durable on the disk of `node`."""
        return self.cluster.watch.durability.model_of(node, GROUP).hard_state.floor


def _short_plan(plan: Plan, random: Random) -> Plan:
    """Return a short plan for nodes of one release, in which sessions don't expire."""
    plan = replace(plan, weather=CALM, sessions_max=SESSIONS_MAX, idle_ms=IDLE_MS)
    return replace(plan, nodes=random.choice((2, 3, 3, 5)), groups=1, clients=2, duration_ms=1_000.0, may_upgrade=False)
