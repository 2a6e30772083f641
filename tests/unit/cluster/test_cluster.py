"""Tests of Cluster: nodes, health and membership changes, on in-memory clusters."""

import asyncio
from typing import Any

import pytest

from aegis_replication import __version__
from aegis_replication._server.local import LocalCluster
from aegis_replication.cluster import Cluster, ClusterConfig, ClusterState, NodeStatus
from aegis_replication.errors import ChangeRefused, InvalidArgument, UnknownMember
from aegis_replication.transaction import CompareAndSwap, Delete, Read, TransactionCoordinator, Write
from tests.support.free_ports import NOBODY

QUICK = ClusterConfig(heartbeat_interval=0.05, failure_timeout=0.5, request_timeout=0.3)


@pytest.mark.long
async def test_healthy_cluster_reports_no_problems(aegis_cluster: LocalCluster) -> None:
    cluster = Cluster(aegis_cluster.client(), QUICK)
    await cluster.client.put("k", "v", consistency="all")

    nodes = await cluster.nodes()
    stats = await cluster.stats()

    assert [node.id for node in nodes] == ["n1", "n2", "n3"]
    assert {node.role for node in nodes} == {"voter"}
    assert [node.health.lacks for node in nodes] == [(), (), ()]
    assert (stats.state, stats.leader, stats.quorum) == (ClusterState.HEALTHY, aegis_cluster.leader, 2)


async def test_changes_reports_a_dead_node_as_down(aegis_cluster: LocalCluster) -> None:
    cluster = Cluster(aegis_cluster.client(), QUICK)
    gone = next(name for name in aegis_cluster.nodes if name != aegis_cluster.leader)
    changes = cluster.changes()
    first = asyncio.ensure_future(anext(changes))
    await asyncio.sleep(0)

    await aegis_cluster.kill(gone)
    change = await first
    while change.node != gone or change.after is None or change.after.status is not NodeStatus.DOWN:
        change = await anext(changes)

    assert "does not respond" in change.after.health.lacks[0]
    assert await cluster.state() is ClusterState.DEGRADED


async def test_state_is_no_quorum_without_a_majority(aegis_cluster: LocalCluster) -> None:
    cluster = Cluster(aegis_cluster.client(), QUICK)
    _, *gone = aegis_cluster.nodes
    for name in gone:
        await aegis_cluster.kill(name)

    while await cluster.state() is not ClusterState.NO_QUORUM:  # noqa: ASYNC110 - nobody tells when a leader resigns
        await asyncio.sleep(0)

    assert not (await cluster.stats()).has_quorum
    assert {node.status for node in await cluster.nodes()} == {NodeStatus.SUSPECT, NodeStatus.DOWN}


@pytest.mark.long
async def test_drain_moves_leadership_to_another_node(aegis_cluster: LocalCluster) -> None:
    cluster = Cluster(aegis_cluster.client())
    await cluster.client.put("k", "v", consistency="all")
    leader = await aegis_cluster.wait_leader()

    assert await cluster.drain(leader) != leader
    assert await cluster.transfer(leader) == leader


async def test_remove_and_add_check_membership_and_max_nodes(aegis_cluster: LocalCluster) -> None:
    cluster = Cluster(aegis_cluster.client())
    gone = next(name for name in aegis_cluster.nodes if name != aegis_cluster.leader)

    await cluster.remove(gone)

    assert gone not in {node.id for node in await cluster.nodes()}
    with pytest.raises(UnknownMember, match=gone):
        await cluster.remove(gone)
    with pytest.raises(UnknownMember, match="n9 is not a member"):
        await cluster.drain("n9")
    with pytest.raises(ChangeRefused, match="max_nodes = 2"):
        await Cluster(cluster.client, ClusterConfig(max_nodes=2)).add("n4", NOBODY)


async def test_add_is_idempotent_at_the_max_nodes_limit(aegis_cluster: LocalCluster) -> None:
    cluster = Cluster(aegis_cluster.client(), ClusterConfig(max_nodes=4))
    await cluster.add("n4", NOBODY, voter=False, wait=False)

    again = await cluster.add("n4", NOBODY, voter=False, wait=False)

    assert (again.id, again.role) == ("n4", "learner")


async def test_demote_returns_the_member_with_its_version_and_health(aegis_cluster: LocalCluster) -> None:
    cluster = Cluster(aegis_cluster.client())
    await cluster.client.put("k", "v", consistency="all")
    follower = next(name for name in aegis_cluster.nodes if name != aegis_cluster.leader)

    demoted = await cluster.demote(follower)

    assert (demoted.role, demoted.version, demoted.health.lacks) == ("learner", __version__, ())


@pytest.mark.parametrize("wrong", [{"failure_timeout": "5"}, {"heartbeat_interval": 0}, {"max_nodes": 1.5}])
def test_invalid_cluster_config_names_the_field(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=f"{next(iter(wrong))} = .*: give"):
        ClusterConfig(**wrong)


async def test_transaction_coordinator_commits_its_operations(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    await db.put("a", "1")
    coordinator = TransactionCoordinator(Cluster(db))

    tx = await coordinator.begin()
    found = await tx.execute_on_shard(1, Read("a"))
    assert await tx.execute_on_shard(1, CompareAndSwap("a", "1", "2"))
    assert not await tx.execute_on_shard(1, CompareAndSwap("a", None, "3"))
    await tx.execute_on_shard(1, Write("b", "new"))
    await tx.execute_on_shard(1, Delete("c"))
    await coordinator.commit(tx)

    assert found.value == b"1"
    assert [item and item.value for item in await db.get_many(["a", "b"])] == [b"2", b"new"]


async def test_rolled_back_transaction_writes_nothing(aegis_cluster: LocalCluster) -> None:
    db = aegis_cluster.client()
    coordinator = TransactionCoordinator(db)
    tx = await coordinator.begin()
    await tx.execute_on_shard(1, Write("a", "1"))

    await coordinator.rollback(tx)

    assert await db.get("a") is None
    with pytest.raises(InvalidArgument, match="begin another one"):
        await coordinator.commit(tx)


async def test_invalid_shard_operation_and_client_arguments_are_rejected(aegis_cluster: LocalCluster) -> None:
    tx = await TransactionCoordinator(aegis_cluster.client()).begin()

    with pytest.raises(InvalidArgument, match="shard 2 doesn't exist"):
        await tx.execute_on_shard(2, Read("a"))
    with pytest.raises(InvalidArgument, match="give a Read, Write, Delete or CompareAndSwap"):
        await tx.execute_on_shard(1, "a")
    with pytest.raises(InvalidArgument, match="connect"):
        TransactionCoordinator("aegis://n1")
    with pytest.raises(InvalidArgument, match="connect"):
        Cluster(None)
