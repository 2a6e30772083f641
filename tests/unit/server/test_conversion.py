"""Sharding a running cluster: what the nodes carry over, and how they finish after faults."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication._core.protocol.management import EnableShards, ShardingPlan, decode_plan
from aegis_replication.shard.catalog import Sharding

ONE_SHARD = Sharding(shard_count=1)
KEYS = {f"k{number}": str(number).encode() for number in range(40)}


async def enable(db: aegis.Client, sharding: Sharding = ONE_SHARD, *, is_dry_run: bool = False) -> ShardingPlan:
    """Send EnableShards, once the cluster has its final configuration."""
    return decode_plan(await db._administer(EnableShards(sharding, is_dry_run), db._deadline(None)))


async def until(condition: Callable[[], object]) -> None:
    """Wait until `condition` holds."""
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def fill(cluster: aegis.LocalCluster) -> aegis.Client:
    """Write KEYS, and return the client."""
    db = cluster.client()
    await asyncio.gather(*(db.put(key, value) for key, value in KEYS.items()))
    return db


async def converted(cluster: aegis.LocalCluster) -> None:
    """Wait until every running node holds all keys in shard 2, and has deleted the old group."""

    def is_done(node: Any) -> bool:
        shard = node.engine.replicas.get(2)
        return shard is not None and len(shard.state) >= len(KEYS) and node.engine.freeing.until_ms.get(1, 0) < 1e300

    await until(lambda: all(map(is_done, cluster.nodes.values())))


async def assert_serves_all_keys(cluster: aegis.LocalCluster) -> None:
    """Check that a new client reads KEYS from a shard, and that versions continue."""
    async with cluster.client() as db:
        assert await db.shard_of("k1") >= 2
        assert {item.key.decode(): item.value async for item in db.scan(prefix="k")} == KEYS
        assert await db.put("later", "1") > len(KEYS)


@pytest.mark.parametrize("store", ["memory", "disk"])
@pytest.mark.parametrize("size", [1, 3])
async def test_cluster_keeps_its_keys_and_restarts_with_its_old_arguments(
    tmp_path: Path, size: int, store: Any, caplog: pytest.LogCaptureFixture
) -> None:
    async with aegis.LocalCluster(size, directory=tmp_path, store=store, seed=1) as cluster:
        plan = await enable(await fill(cluster))
        await converted(cluster)
        await assert_serves_all_keys(cluster)

    async with aegis.LocalCluster(size, directory=tmp_path, store=store, seed=1) as cluster:
        await assert_serves_all_keys(cluster)

    assert (len(plan.voters), plan.was_sharded) == (size, False)
    assert [
        record.message for record in caplog.records if record.levelname != "INFO" and "stalled" not in record.message
    ] == []


async def test_node_that_was_down_throughout_catches_up() -> None:
    async with aegis.LocalCluster(3, seed=1) as cluster:
        db = await fill(cluster)
        await enable(db, is_dry_run=True)
        await cluster.kill("n3")
        await enable(db)
        await converted(cluster)

        await cluster.start("n3")

        await converted(cluster)
        await cluster.kill("n1")
        await assert_serves_all_keys(cluster)
