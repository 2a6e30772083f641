"""Injected corruption stays within what a cluster is guaranteed to survive, and isn't reported as a bug."""

from random import Random
from unittest.mock import patch

import pytest

from aegis_replication._core.consensus.leader import Leader
from aegis_replication.errors import InvariantBroken
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.checkers.durability import check_published_snapshot
from aegis_replication.simulation.cluster import CALM_CONFIG, GROUP
from aegis_replication.simulation.faults.bit_rot import BitRot
from aegis_replication.simulation.faults.churn import MembershipChurn
from aegis_replication.simulation.faults.wrong_data import MountFaults
from aegis_replication.simulation.shards.cluster import ShardedCluster
from aegis_replication.simulation.store_engine import SimulatedEngine
from tests.support import variants


def settled_cluster(nodes: int) -> Cluster:
    """Return a cluster whose nodes have equal logs and a snapshot each."""
    cluster = Cluster(nodes, seed=1, config=CALM_CONFIG.replace(snapshot_threshold=10))
    for number in range(25):
        cluster.put("key", str(number))
    cluster.run(1_000)
    return cluster


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "is_allowed"), [(2, False), (3, True)])
def test_running_store_is_corrupted_only_if_the_other_nodes_are_a_majority(nodes: int, is_allowed: bool) -> None:
    cluster = settled_cluster(nodes)

    assert BitRot(cluster, Random(1)).claim_state(cluster.hosts[cluster.leader()]) is is_allowed


def test_first_leader_is_corrupted_only_after_another_node_has_stored_its_entries() -> None:
    cluster = Cluster(3, seed=1, config=CALM_CONFIG)
    leader = cluster.hosts[cluster.leader()]
    rot = BitRot(cluster, Random(1))
    assert not rot.claim_state(leader)

    cluster.put("key", "value")
    assert rot.claim_state(leader)


@pytest.mark.long
def test_empty_majority_waits_for_a_damaged_node_until_its_own_directories_return() -> None:
    cluster = Cluster(3, seed=1, config=CALM_CONFIG)
    for number in range(5):
        cluster.put(f"key {number}", "acknowledged")
    cluster.run(1_000)
    rot, mounts = BitRot(cluster, Random(1)), MountFaults(cluster, Random(1))
    entries = rot._locate_entry_payloads(cluster.hosts["a"], GROUP)
    rot._corrupt_payloads(cluster.hosts["a"], entries, set(entries))
    originals = [mounts._mount_empty(node) for node in "bc"]
    for node in "abc":
        cluster.start(node)

    cluster.run(30_000)
    assert cluster.hosts["a"].replica(GROUP).raft.repair.is_needed
    assert cluster.current_leader(GROUP) is None

    mounts._remount_originals(["b", "c"], originals)
    cluster.recover()
    assert cluster.get("key 0") == b"acknowledged"


@variants.quick("False")
@pytest.mark.parametrize("needs_repair", [False, True])
def test_disk_is_wiped_only_if_no_store_has_undetected_damage(needs_repair: bool) -> None:
    cluster = settled_cluster(3)
    store = cluster.hosts["a"].disk.store = SimulatedEngine()
    store.needs_repair = needs_repair

    MembershipChurn(cluster, Random(1)).wipe_without_partition()

    assert cluster.faults["disk_wiped"] == (0 if needs_repair else 1)


@pytest.mark.long
@pytest.mark.parametrize("is_sharded", [False, True])
def test_recover_waits_for_the_repair_of_an_idle_replica(is_sharded: bool) -> None:
    cluster = ShardedCluster(3, Sharding(shard_count=1), config=CALM_CONFIG) if is_sharded else settled_cluster(3)
    cluster.put("key", "value")
    cluster.recover()
    group = max(cluster.watch.groups)
    follower = next(raft for host in cluster.hosts.values() if not (raft := host.replica(group).raft).is_leader)
    follower.on_state_damaged("a table file")

    with patch.object(Leader, "on_member_behind"), pytest.raises(InvariantBroken, match="liveness"):
        cluster.recover(within_ms=2_000)

    cluster.recover()
    assert not follower.repair.lacks_state


@pytest.mark.long
def test_snapshot_check_excuses_only_injected_corruption() -> None:
    host = settled_cluster(3).hosts["a"]
    meta = host.storage.snapshots.newest(GROUP)
    path = host.storage.snapshots.path_of(GROUP, meta.id)

    host.disk.flip(path, 20)
    check_published_snapshot(host, GROUP, meta)

    host.disk.put_back()
    host.disk.pwritev(host.disk.open(path, "write"), [b"garbage"], 20)
    with pytest.raises(InvariantBroken, match="named snapshots are whole"):
        check_published_snapshot(host, GROUP, meta)
