"""Stories of a sharded cluster in which a second fault meets a move."""

from itertools import takewhile

import pytest

from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication._core.protocol.management import ManagementRequest, MoveReplica, SetNodeState, SplitShard
from aegis_replication._core.sharding.shard_machine import shard_state_of
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.disk import SNAPSHOTS
from aegis_replication.simulation.operator import Task
from aegis_replication.simulation.shards.cluster import ShardedCluster, order
from aegis_replication.simulation.store_engine import SimulatedEngine

SHARD = 2  # it begins on a, b and c, and a leads it
CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50)


def founded(nodes: int, factor: int = 3) -> ShardedCluster:
    """Return a cluster with one shard, which holds one key."""
    sharding = Sharding(shard_count=1, replication_factor=factor, auto_rebalance=False, replace_after_ms=1000)
    cluster = ShardedCluster(nodes, sharding, config=CONFIG)
    cluster.put("key", "value")
    cluster.recover()
    return cluster


def manage(cluster: ShardedCluster, request: ManagementRequest) -> None:
    assert cluster.administer(order(request))


def test_a_split_under_load_has_exact_totals() -> None:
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


@pytest.mark.parametrize("restarts", [1, 2])
def test_a_node_whose_saved_catalog_is_damaged_acts_on_no_older_one(restarts: int) -> None:
    """The power cut brings back the snapshot before the damaged one: its removal wasn't flushed."""
    cluster = founded(4)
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

    assert host.engine.catalog.revision == 0
    cluster.recover()
    assert cluster.get("key", at="d", anywhere=True) == b"value"


def test_a_move_that_is_called_off_too_late_goes_on_when_its_source_is_lost() -> None:
    """The shard has replaced c by d, and the catalog, which doesn't know that, wants c back."""
    cluster = founded(5)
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


def test_a_move_is_called_off_when_its_target_gets_a_new_directory() -> None:
    cluster = founded(1, factor=1)
    target = cluster.add_node()
    assert cluster.administer(AddLearner("b", incarnation=target.incarnation))
    cluster.recover()
    manage(cluster, MoveReplica(SHARD, "a", "b"))

    cluster.wipe("b")
    cluster.start("b")
    assert cluster.administer(AddLearner("b", incarnation=target.incarnation))
    cluster.recover(within_ms=10_000)

    assert (cluster.catalog.shards[0].voters, cluster.get("key")) == (("a",), b"value")


def test_the_preferred_leader_leads_if_the_only_voter_that_is_up_has_priority_0() -> None:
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


def test_a_drained_node_of_high_priority_does_not_take_the_catalog_back() -> None:
    """Each new leader counts silences from 0, so a lost node would never be replaced."""
    cluster = ShardedCluster(3, Sharding(shard_count=1), config=CONFIG, priorities={"c": 2})
    manage(cluster, SetNodeState("c", "draining"))
    cluster.recover()
    elections = cluster.watch.elections

    cluster.run(3_000)

    assert cluster.watch.elections == elections
