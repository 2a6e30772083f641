"""Tests of Cluster with shards: moves, drains, removals and their events, on in-memory nodes in virtual time."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from aegis_replication._server.local import LocalCluster
from aegis_replication.cluster import Cluster, ClusterChange, ClusterState, ShardChange
from aegis_replication.errors import ChangeRefused, DeadlineExceeded, InvalidArgument, InvalidCommand, UnknownMember
from aegis_replication.shard.catalog import Sharding
from aegis_replication.state_machine.base import STEP_KEYS
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def story(test: Callable[[LocalCluster, Cluster], Awaitable[None]]) -> Callable[[], None]:
    """Run a test on four idle nodes, with four shards that aren't rebalanced automatically."""

    async def main() -> None:
        async with LocalCluster(4, shards=Sharding(shard_count=4, auto_rebalance=False), seed=1) as local:
            cluster = Cluster(local.client())
            await cluster.wait_at_rest(timeout=30.0)
            async with asyncio.timeout(60.0):
                await test(local, cluster)

    def run_story() -> None:  # pytest can't mark a lambda
        run(main())

    return run_story


@asynccontextmanager
async def watching(cluster: Cluster) -> AsyncIterator[list[ClusterChange | ShardChange]]:
    """Collect the changes during a block."""
    told = []

    async def watch() -> None:
        async for change in cluster.changes():
            told.extend([change])

    task = asyncio.create_task(watch())
    await asyncio.sleep(0.1)
    yield told
    await asyncio.sleep(cluster.config.heartbeat_interval + 0.1)
    task.cancel()


@pytest.mark.long
@story
async def test_keys_of_a_moved_shard_are_freed_incrementally(local: LocalCluster, cluster: Cluster) -> None:
    shards, batch = await cluster.client.shard_map(), cluster.client.batch()
    keys = [key for number in range(12_000) if shards.shard_for_key(key := b"%d" % number).id == 2]
    for key in keys:
        batch.put(key, b"")
    await batch.commit()
    await asyncio.sleep(0.2)
    store = local.nodes["n1"].groups.replicas[2].state.store
    assert len(store) == len(keys) > 2 * STEP_KEYS

    await cluster.move(2, "n1", "n4")
    await asyncio.sleep(1)

    assert len(store) == 0, "only the steps empty a store to which the test still refers"
    assert await cluster.client.count() == len(keys)


@pytest.mark.long
@story
async def test_move_and_rebalance_support_dry_run_progress_and_events(local: LocalCluster, cluster: Cluster) -> None:
    tried = await cluster.move(2, "n1", "n4", dry_run=True)
    assert ([move.targets for move in tried.moving], (await cluster.shards()).moving) == ([("n4",)], ())
    seen = []

    async with watching(cluster) as told:
        moved = await cluster.move(2, "n1", "n4", on_progress=seen.append)

    assert (seen[0].moving[0].shard, seen[-1]) == (2, moved)
    assert ShardChange("moved", 2, ("n2", "n3", "n4"), ("n1",), ("n4",)) in told
    assert (await cluster.rebalance(dry_run=True)).planned
    assert [row.replicas for row in (await cluster.shards()).nodes] == [2, 3, 3, 4]
    assert [(row.replicas, row.leaders) for row in (await cluster.rebalance()).nodes] == [(3, 1)] * 4


@story
async def test_node_is_drained_resumed_and_decommissioned(local: LocalCluster, cluster: Cluster) -> None:
    node, keys = local.leader, [f"k{n}" for n in range(12)]
    for key in keys:
        await cluster.client.increment(key)

    assert await cluster.drain(node) != node
    assert not any(replica.raft.is_leader for replica in local.nodes[node].groups.replicas.values())
    assert (await cluster.node(node)).state == "draining"

    leaving = asyncio.create_task(cluster.decommission(node))
    await asyncio.sleep(0.1)
    await cluster.resume(node)
    with pytest.raises(ChangeRefused, match="decommission was cancelled"):
        await leaving

    left = await cluster.decommission(node)
    await local.kill(node)
    assert [row.replicas for row in left.nodes] == [4, 4, 4]
    assert {await cluster.client.increment(key, consistency="all") for key in keys} == {2}
    with pytest.raises(ChangeRefused, match="replication_factor = 3 needs 3 nodes"):
        await cluster.decommission(left.nodes[0].node)


@pytest.mark.long
@story
async def test_changes_reports_a_lost_node_and_the_repair_of_its_shards(local: LocalCluster, cluster: Cluster) -> None:
    async with watching(cluster) as told:
        await local.kill("n1")
        await asyncio.sleep(3.0)
        stats = await cluster.stats()
        with pytest.raises(DeadlineExceeded, match=r"n1 is unreachable.*moves continue"):
            await cluster.rebalance(timeout=0.5)
        await cluster.set_policy(replace_after=1.0)
        await cluster.wait_at_rest()

    assert (stats.state, stats.under_replicated) == (ClusterState.DEGRADED, 3)
    assert [(change.node, change.after.state) for change in told if change.kind == "state"] == [("n1", "lost")]
    kinds = [change.kind for change in told if isinstance(change, ShardChange) and change.shard == 2]
    assert [kind for kind in kinds if kind != "moving"] == ["under_replicated", "moved", "replicated"]


def test_invalid_shard_operations_are_rejected_with_a_reason() -> None:
    async def main() -> None:
        async with LocalCluster(1, shards=2) as sharded, LocalCluster(1) as whole:
            cluster = Cluster(sharded.client())
            with pytest.raises(InvalidCommand, match="has no shards"):
                await Cluster(whole.client()).rebalance()
            with pytest.raises(InvalidArgument, match="no shard 99"):
                await cluster.move(99, "n1", "n2")
            with pytest.raises(UnknownMember, match="n9"):
                await cluster.decommission("n9")
            with pytest.raises(ChangeRefused, match="last node that can lead"):
                await cluster.drain("n1")
            with pytest.raises(InvalidArgument, match="replace_after = inf"):
                await cluster.set_policy(replace_after=float("inf"))

    run(main())


@story
async def test_replication_factor_can_be_lowered_and_raised(local: LocalCluster, cluster: Cluster) -> None:
    await cluster.client.put("k", "v")
    assert len((await cluster.set_replication_factor(4, dry_run=True)).planned) == 4
    assert (await cluster.shards()).sharding.replication_factor == 3

    for factor in (1, 4):
        overview = await cluster.set_replication_factor(factor)

        assert [len(row.copies) for row in overview.shards] == [factor] * 4
        assert await cluster.client.count() == 1
