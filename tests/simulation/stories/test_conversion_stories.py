"""Scripted faults on a simulated cluster that gains shards while it runs."""

from itertools import count, product
from random import Random
from typing import Any

import pytest

from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP, FIRST_SHARD
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import Configuration
from aegis_replication._core.consensus.recovery import recover
from aegis_replication._core.protocol.admin import encode_admin
from aegis_replication._core.protocol.management import EnableShards
from aegis_replication._core.protocol.wire import ADMIN, encode_request
from aegis_replication.errors import Unavailable
from aegis_replication.log import NOTHING, HardState, RecoveredGroup, SnapshotMeta
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation import run
from aegis_replication.simulation.conversion import ConvertingCluster
from aegis_replication.simulation.store_engine import SimulatedEngine
from aegis_replication.simulation.workload import Ask
from aegis_replication.state_machine.commands import Get, Put
from tests.support import variants

STORES = ("memory", "disk")
CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50, snapshot_threshold=5, trailing_entries=0)


def unsharded(nodes: int = 3, *, store: str = "memory", config: RaftConfig = CONFIG, **options: Any) -> Any:
    """Return a cluster without shards in which "key" has version 1."""
    sharding = Sharding(shard_count=1, replication_factor=min(nodes, 3), auto_rebalance=False)
    cluster = ConvertingCluster(nodes, sharding, config=config, **options)
    for node, host in cluster.hosts.items() if store == "disk" else ():
        cluster.crash(node, losing="nothing")
        host.disk.store = SimulatedEngine()
        cluster.start(node)
    cluster.put("key", "value")
    cluster.run(100)
    return cluster


def roles(cluster: ConvertingCluster) -> list[str]:
    """Return the leader of the group without shards, and then the other nodes."""
    leader = cluster.leader(DATA_GROUP)
    return [leader, *(node for node in cluster.nodes if node != leader)]


def enable(cluster: ConvertingCluster, leader: str) -> None:
    """Send `leader` one request for shards, and wait until it has appended the entry."""
    site = int(cluster.add_operator().site[1:])
    cluster.hosts[leader].request(site, encode_request(ADMIN, 0, 0, encode_admin(EnableShards(cluster.sharding))))
    cluster.wait_until(lambda: holds_entry(cluster, leader), "entry that enables shards")


def holds_entry(cluster: ConvertingCluster, node: str) -> bool:
    return cluster.hosts[node].groups.home.raft.configuration.sharding is not None


def wait_sharded(cluster: ConvertingCluster, *nodes: str) -> None:
    cluster.wait_until(lambda: all(cluster.hosts[node].groups.is_sharded for node in nodes), f"conversion of {nodes}")


def read(cluster: ConvertingCluster, key: bytes = b"key") -> Any:
    """Return the value and version of `key` in the first shard."""
    return cluster.ask(Ask(FIRST_SHARD, Get(key), ((key, ("get",)),), is_query=True, generation=2))


def finish(cluster: ConvertingCluster) -> None:
    """End all faults, and check that every node is sharded and "key" is unchanged."""
    cluster.recover()
    assert read(cluster) == [b"value", 1]
    assert all(host.storage.identity.is_sharded for host in cluster.hosts.values())
    cluster.check()


def test_run_that_enables_shards_violates_no_invariant() -> None:
    report = run(3, scenario="enable-shards")

    assert report.is_good, "\n".join(map(str, report.failures))
    assert report.faults["converted"]
    assert report.splits


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "store", "step"), [(3, "memory", 9), *variants.long(*product((1, 3), STORES, [1]))])
def test_power_failure_of_all_nodes_at_any_disk_call_loses_nothing(nodes: int, store: str, step: int) -> None:
    for call in count(1, step):
        cluster = unsharded(nodes, store=store, seed=call)
        enable(cluster, roles(cluster)[0])
        cluster.wait_until(lambda: cluster.watch.last_entry != NOTHING, "commit")  # noqa: B023
        for host in cluster.hosts.values():
            host.disk.cut_at = host.disk.calls + call

        cluster.run(400)
        has_freed_group = cluster.faults["replica_freed"] == nodes

        finish(cluster)
        if has_freed_group:
            break

    assert call > 20


@pytest.mark.long
def test_overwritten_entry_leaves_cluster_without_shards() -> None:
    cluster = unsharded()
    leader, *others = roles(cluster)
    cluster.isolate(leader)
    enable(cluster, leader)
    cluster.wait_until(lambda: cluster.current_leader(DATA_GROUP) in others, "new leader")

    cluster.heal()
    cluster.run(500)

    assert not any(holds_entry(cluster, node) or cluster.hosts[node].groups.is_sharded for node in cluster.nodes)
    assert cluster.get("key", at=leader, anywhere=True) == b"value"
    enable(cluster, roles(cluster)[0])
    finish(cluster)


@pytest.mark.long
def test_writes_in_flight_are_applied_once_or_reported_as_outdated() -> None:
    cluster = unsharded()
    leader = roles(cluster)[0]
    cluster.ask(Ask(FIRST_SHARD, Put(b"session", b""), ((b"session", ("put", b"")),)), at=leader)
    cluster.send("logged", "1", at=leader)
    cluster.wait_until(lambda: cluster.hosts[leader].groups.home.intake.accepted_count, "proposal")
    cluster.network.cut(leader, "#-1")  # the replies are lost
    cluster.send("waiting", "1", at=leader)
    cluster.wait_until(lambda: cluster.hosts[leader].groups.home.intake.commands, "second command")
    client = cluster.clients[-1]
    client.nodes = cluster.nodes

    enable(cluster, leader)
    wait_sharded(cluster, *cluster.nodes)
    finish(cluster)

    answered = {pending.asked.body.key for pending, _ in cluster.journal.answered}
    assert (b"logged" in answered, b"waiting" in answered, cluster.journal.unknown) == (True, False, 0)
    assert (read(cluster, b"logged"), read(cluster, b"waiting")) == ([b"1", 3], None)


@pytest.mark.long
def test_node_that_holds_the_entry_keeps_its_data_when_a_sharded_peer_proves_the_commit() -> None:
    cluster = unsharded()
    leader, holder, absent = roles(cluster)
    cluster.stop(absent)
    enable(cluster, leader)
    cluster.wait_until(lambda: cluster.watch.last_entry != NOTHING, "commit")
    cluster.crash(holder)
    wait_sharded(cluster, leader)

    finish(cluster)

    assert (cluster.faults["converted"], cluster.faults["converted_empty"]) == (2, 1)


def test_first_write_of_a_converted_group_may_lose_its_term() -> None:
    meta = SnapshotMeta(6, 13, 1, Configuration(("a", "b", "c")).encode(), 13)

    state = recover("a", FIRST_SHARD, CONFIG, RecoveredGroup(HardState(), meta.id, [], meta), Random(0), 0.0)

    assert (state.term, state.voted_for) == (6, None)


@pytest.mark.long
def test_node_that_went_down_before_it_learned_the_cluster_id_converts() -> None:
    cluster = ConvertingCluster(3, Sharding(shard_count=1, auto_rebalance=False), config=CONFIG)
    absent = roles(cluster)[1]
    groups = cluster.hosts[absent].groups
    cluster.wait_until(lambda: groups.home.raft.log.durable > 1, "first entry of a leader")
    cluster.stop(absent)
    assert not groups.origin
    cluster.put("key", "value")
    cluster.run(200)

    enable(cluster, roles(cluster)[0])
    wait_sharded(cluster, *(set(cluster.nodes) - {absent}))

    finish(cluster)


@pytest.mark.long
def test_deposed_leader_that_lacks_the_entry_converts() -> None:
    """Without `check_quorum` only a later term deposes it, and no sharded node sends one in its group."""
    cluster = unsharded(5, config=CONFIG.replace(check_quorum=False))
    leader, follower, *others = roles(cluster)
    cluster.partition([leader, follower], others)
    cluster.wait_until(lambda: cluster.current_leader(DATA_GROUP) in others, "new leader")
    cluster.run(100)
    enable(cluster, roles(cluster)[0])
    wait_sharded(cluster, *others)

    finish(cluster)

    assert cluster.faults["converted_empty"] == 2


@pytest.mark.long
def test_leader_steps_down_when_a_sharded_peer_proves_that_a_later_leader_committed_its_entry() -> None:
    cluster = unsharded(config=CONFIG.replace(check_quorum=False))
    leader, *others = roles(cluster)
    for node in others:
        cluster.cut(node, leader)  # the entry arrives, but no acknowledgement does
    enable(cluster, leader)
    cluster.wait_until(lambda: all(holds_entry(cluster, node) for node in others), "replication")
    cluster.isolate(leader)
    wait_sharded(cluster, *others)
    deposed = cluster.hosts[leader].groups.home.raft
    assert deposed.is_leader

    finish(cluster)

    assert (deposed.role, cluster.faults["converted"]) == ("follower", 3)


@pytest.mark.long
def test_nodes_that_convert_without_data_elect_no_leader_among_the_voters_that_they_know() -> None:
    cluster = unsharded()
    leader, *stale = roles(cluster)
    cluster.stop(stale[0])  # it knows only three voters, of which the two stale nodes are a majority
    for _ in range(2):
        assert cluster.administer(cluster.join_request(cluster.add_node().node))
        cluster.run(300)
    cluster.stop(stale[1])
    enable(cluster, leader)
    wait_sharded(cluster, leader)
    cluster.partition(stale, set(cluster.nodes) - set(stale))

    for node in stale:
        cluster.start(node)
    wait_sharded(cluster, *stale)
    cluster.run(1000)

    assert [cluster.hosts[node].replica(CATALOG_GROUP).raft.role for node in stale] == ["follower", "follower"]
    finish(cluster)


@pytest.mark.long
def test_former_leader_serves_no_stale_read_under_its_lease() -> None:
    cluster = unsharded(lease=True)
    leader, *others = roles(cluster)
    cluster.hosts[leader].stall_snapshots(2000)
    enable(cluster, leader)
    wait_sharded(cluster, others[0])
    cluster.isolate(leader)

    write = Ask(FIRST_SHARD, Put(b"new", b""), ((b"new", ("put", b"")),), generation=2)
    cluster.ask(write, at=cluster.leader(FIRST_SHARD))

    with pytest.raises(Unavailable):
        cluster.get("new", at=leader, within_ms=100)

    cluster.hosts[leader].stall_snapshots(0)
    finish(cluster)


@pytest.mark.long
def test_run_ends_although_the_operator_last_asked_a_node_that_never_joined() -> None:
    report = run(13_774_996, scenario="enable-shards")

    assert report.is_good, "\n".join(map(str, report.failures))


@pytest.mark.long
def test_snapshot_of_the_old_group_may_arrive_after_the_conversion() -> None:
    report = run(15_050_319, scenario="enable-shards")

    assert report.is_good, "\n".join(map(str, report.failures))
