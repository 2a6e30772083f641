"""Scripted faults on a simulated sharded cluster, during moves and splits."""

from itertools import takewhile
from random import Random

import pytest

from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication._core.protocol.management import ManagementRequest, MoveReplica, SetNodeState, SplitShard
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.disk import SNAPSHOTS
from aegis_replication.simulation.faults.bit_rot import BitRot
from aegis_replication.simulation.operator import Task
from aegis_replication.simulation.shards.cluster import ShardedCluster, order
from aegis_replication.simulation.shards.faults import ShardFaults
from aegis_replication.simulation.store_engine import SimulatedEngine

SHARD = 2  # it begins on a, b and c, and a leads it
CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50)


def one_shard_cluster(nodes: int, factor: int = 3) -> ShardedCluster:
    """Return a cluster with one shard, which holds one key."""
    sharding = Sharding(shard_count=1, replication_factor=factor, auto_rebalance=False, replace_after_ms=1000)
    cluster = ShardedCluster(nodes, sharding, config=CONFIG)
    cluster.put("key", "value")
    cluster.recover()
    return cluster


def manage(cluster: ShardedCluster, request: ManagementRequest) -> None:
    assert cluster.administer(order(request))


@pytest.mark.long
def test_split_under_load_keeps_key_counts_exact() -> None:
    cluster = ShardedCluster(3, Sharding("range", shard_count=1, auto_rebalance=False), config=CONFIG)
    for node, host in cluster.hosts.items():
        cluster.crash(node, losing="nothing")
        host.disk.store = SimulatedEngine()
        cluster.start(node)
    cluster.put("z", "value")
    cluster.recover()
    leader = cluster.leader(SHARD)
    state = shard_state_of(cluster.hosts[leader].replica(SHARD).machine)

    cluster.add_operator().do(Task([order(SplitShard(SHARD, 1, b"m"))], lambda asked, done: None, must=False))
    for number in takewhile(lambda _: state.split_off is None, range(1000)):
        cluster.send(f"z{number}", "value", at=leader)
        cluster.run(0.5)

    assert state.split_off is not None
    assert state.split_off.is_delimited
    cluster.recover()
    for host in cluster.hosts.values():
        kept, moved = (host.replica(shard).store for shard in (SHARD, SHARD + 1))
        assert (len(kept), len(moved)) == (0, len(list(moved.keys())))


@pytest.mark.long
@pytest.mark.parametrize("restarts", [1, 2])
def test_node_with_corrupt_catalog_snapshot_ignores_older_snapshot(restarts: int) -> None:
    """The power cut brings back the snapshot before the damaged one: its removal wasn't flushed."""
    cluster = one_shard_cluster(4)
    manage(cluster, MoveReplica(SHARD, "c", "d"))
    cluster.recover()
    host = cluster.hosts["d"]
    newest = host.storage.snapshots.path_of(0, host.replica(0).snapshots.newest.id)
    cluster.crash("d", losing="unsynced")
    assert len(host.disk.durable_files(SNAPSHOTS)) == 2
    host.disk.flip(newest, 20)

    for _ in range(restarts):
        cluster.crash("d", losing="nothing")
        cluster.start("d")

    assert host.groups.catalog.revision == 0
    cluster.recover()
    assert cluster.get("key", at="d", anywhere=True) == b"value"


@pytest.mark.long
def test_move_cancelled_too_late_completes_when_source_is_lost() -> None:
    """The shard has replaced c by d, and the catalog, which doesn't know that, wants c back."""
    cluster = one_shard_cluster(5)
    assert cluster.administer(Transfer("e"))
    cluster.hosts["d"].stall_snapshots(300)
    manage(cluster, MoveReplica(SHARD, "c", "d"))
    cluster.wait_until(lambda: "d" in cluster.watch.catalog.members[SHARD].learners, "learner")
    cluster.hosts["a"].stall_snapshots(1500)
    manage(cluster, SetNodeState("d", "leaving"))
    cluster.wait_until(lambda: "c" not in cluster.watch.catalog.members[SHARD].members, "removal")
    assert cluster.catalog.shards[0].voters == ("a", "b", "c")

    cluster.retire("c")
    cluster.recover(within_ms=10_000)

    assert cluster.catalog.placements[SHARD].holders == ("a", "b", "e")


def test_move_is_cancelled_when_target_is_wiped() -> None:
    cluster = one_shard_cluster(1, factor=1)
    target = cluster.add_node()
    assert cluster.administer(AddLearner("b", incarnation=target.incarnation))
    cluster.recover()
    manage(cluster, MoveReplica(SHARD, "a", "b"))

    cluster.wipe("b")
    cluster.start("b")
    assert cluster.administer(AddLearner("b", incarnation=target.incarnation))
    cluster.recover(within_ms=10_000)

    assert (cluster.catalog.shards[0].voters, cluster.get("key")) == (("a",), b"value")


@pytest.mark.long
def test_preferred_leader_regains_leadership_from_priority_0_voter() -> None:
    cluster = ShardedCluster(3, Sharding(shard_count=1), config=CONFIG, priorities={"a": 0})
    cluster.recover()
    for node in "bc":
        manage(cluster, SetNodeState(node, "draining"))
    cluster.recover()
    preferred = cluster.leader(SHARD)
    cluster.crash(preferred, losing="nothing")
    cluster.run(1_000)
    assert cluster.leader(SHARD) != preferred

    cluster.recover(within_ms=10_000)

    assert cluster.leader(SHARD) == preferred


@pytest.mark.long
def test_draining_high_priority_node_does_not_reclaim_catalog_leadership() -> None:
    """Each new leader restarts the timers for unreachable nodes, so a lost node would never be replaced."""
    cluster = ShardedCluster(3, Sharding(shard_count=1), config=CONFIG, priorities={"c": 2})
    manage(cluster, SetNodeState("c", "draining"))
    cluster.recover()
    elections = cluster.watch.elections

    cluster.run(3_000)

    assert cluster.watch.elections == elections


@pytest.mark.long
def test_healing_adds_node_for_decommission_that_takes_effect_late() -> None:
    cluster = ShardedCluster(4, Sharding(shard_count=1, replace_after_ms=1000), config=CONFIG)
    cluster.recover()
    cluster.retire("d")
    ShardFaults(cluster, Random(1), BitRot(cluster, Random(1))).add_missing_nodes()

    manage(cluster, SetNodeState("c", "leaving"))
    cluster.recover(within_ms=10_000)

    assert set(cluster.catalog.shards[0].voters) == {"a", "b", "e"}
