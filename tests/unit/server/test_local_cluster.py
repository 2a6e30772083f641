"""Tests of LocalCluster: stops, kills, partitions and data directories."""

import asyncio
import os
from pathlib import Path
from typing import Any

import pytest

from aegis_replication import InvalidArgument, LocalCluster, OutcomeUnknown, RaftConfig, RaftNode, Unavailable
from aegis_replication.errors import ConfigError, WrongIdentity

pytestmark = pytest.mark.usefixtures("small_segments")


@pytest.mark.long
async def test_cluster_has_a_leader_on_entry_and_no_nodes_after_exit() -> None:
    async with LocalCluster(3) as cluster:
        assert cluster.leader in ("n1", "n2", "n3")
        assert sorted(cluster.nodes) == ["n1", "n2", "n3"]
        assert sum(node.leader == cluster.leader for node in cluster.nodes.values()) >= 2
        db = cluster.client()
        await db.put("k", "v")

    assert cluster.nodes == {}
    assert cluster.leader is None
    with pytest.raises(Unavailable):
        await db.put("k", "v")


async def test_in_memory_node_keeps_its_data_across_kill_and_start() -> None:
    async with LocalCluster(1) as cluster:
        db = cluster.client(timeout=60)
        await db.put("k", "v")

        await cluster.kill("n1")
        await cluster.start("n1")

        assert await db.count() == 1


@pytest.mark.long
async def test_stopped_node_catches_up() -> None:
    async with LocalCluster(3) as cluster:
        db = cluster.client(timeout=60)
        follower = next(name for name in cluster.nodes if name != cluster.leader)
        await cluster.stop(follower)
        for number in range(20):
            await db.put(f"k{number}", "v")

        await cluster.start(follower)
        other = next(name for name in cluster.nodes if name not in (follower, cluster.leader))
        await cluster.stop(other)

        assert await db.put("k", "needs the one that was away") == 21
        assert await db.count() == 21


@pytest.mark.long
async def test_majority_side_of_a_partition_stays_available() -> None:
    async with LocalCluster(5) as cluster:
        db = cluster.client(timeout=60)
        old = await cluster.wait_leader()
        alone = [old, next(name for name in cluster.nodes if name != old)]

        cluster.partition(alone, [name for name in cluster.nodes if name not in alone])
        await db.put("k", "v")

        assert cluster.leader not in alone
        cluster.heal()
        for name in alone:
            while cluster.nodes[name].leader != cluster.leader:
                await cluster.wait_leader(timeout=60)
                await db.get("k")


async def test_partition_keeps_unlisted_nodes_connected() -> None:
    async with LocalCluster(3) as cluster:
        old = await cluster.wait_leader()

        cluster.partition([old])

        assert await cluster.client(timeout=60).put("k", "v") == 1
        assert cluster.leader != old


async def test_partition_without_a_majority_has_no_leader() -> None:
    async with LocalCluster(2) as cluster:
        cluster.partition(["n1"], ["n2"])

        with pytest.raises((Unavailable, OutcomeUnknown)):
            await cluster.client().put("k", "v", timeout=1.0)
        while cluster.leader is not None:  # noqa: ASYNC110 - it notices by itself (CheckQuorum)
            await asyncio.sleep(0.01)
        with pytest.raises(Unavailable, match="no leader among n1, n2"):
            await cluster.wait_leader(timeout=0.1)


@pytest.mark.long
async def test_each_node_persists_in_its_own_subdirectory(tmp_path: Path) -> None:
    async with LocalCluster(2, directory=tmp_path) as cluster:
        await cluster.client(timeout=60).put("k", "v")

    assert sorted(os.listdir(tmp_path)) == ["n1", "n2"]
    async with LocalCluster(2, directory=tmp_path) as cluster:
        assert await cluster.client(timeout=60).count() == 1


async def test_raft_config_options_are_passed_to_the_nodes() -> None:
    async with LocalCluster(1, heartbeat_interval=20, election_timeout=(60, 90)) as cluster:
        assert cluster.nodes["n1"].options.config.heartbeat_interval_ms == 20


@pytest.mark.parametrize("size", [0, 10, "3", 1.5])
def test_invalid_cluster_size_is_rejected(size: Any) -> None:
    with pytest.raises(InvalidArgument, match="give 1 to 9 nodes"):
        LocalCluster(size)


@pytest.mark.parametrize(
    ("settings", "advice"),
    [
        ({"strategy": "range"}, "strategy='range'"),
        ({"shard_count": 4, "replication_factor": 1, "heartbeat_interval": 20}, "shard_count=4, replication_factor=1"),
    ],
)
def test_error_for_a_setting_of_shards_says_how_to_pass_it(settings: Any, advice: str) -> None:
    with pytest.raises(TypeError, match=rf"pass shards=Sharding\({advice}\)$"):
        LocalCluster(**settings)


async def test_stop_rejects_unknown_node_and_start_rejects_running_node() -> None:
    async with LocalCluster(1) as cluster:
        with pytest.raises(InvalidArgument, match="no node 'n7'; the nodes are n1"):
            await cluster.stop("n7")
        with pytest.raises(ConfigError, match="is already running"):
            await cluster.start("n1")
        await cluster.stop("n1")
        await cluster.stop("n1")


@pytest.mark.long
@pytest.mark.aegis(5)
async def test_pytest_fixture_accepts_local_cluster_options(aegis_cluster: LocalCluster) -> None:
    assert len(aegis_cluster.nodes) == 5


@pytest.mark.aegis(1)
def test_blocking_pytest_fixture_provides_a_working_cluster(aegis_cluster_sync: Any) -> None:
    assert aegis_cluster_sync.client().put("k", "v") == 1


async def test_reopening_a_directory_with_another_cluster_size_is_rejected(tmp_path: Path) -> None:
    async with LocalCluster(3, directory=tmp_path):
        pass

    with pytest.raises(WrongIdentity, match=r"size = 5: the cluster in this directory was bootstrapped with 3 nodes"):
        await LocalCluster(5, directory=tmp_path).__aenter__()


@pytest.mark.long
async def test_wait_leader_explains_why_wiped_nodes_elect_no_leader(tmp_path: Path) -> None:
    async with LocalCluster(3, directory=tmp_path) as cluster:
        await cluster.client().put("k", "v", consistency="all")
    for name in ("n1", "n2"):
        (tmp_path / name).rename(tmp_path / f"{name}-unmounted")

    cluster = LocalCluster(3, directory=tmp_path)
    for name in ("n1", "n2", "n3"):
        await cluster.start(name)
    with pytest.raises(Unavailable, match="n1 knows no leader: its data directory is new, but n3 already had entries"):
        await cluster.wait_leader(timeout=4.0)
    await cluster.close()


@pytest.mark.long
async def test_raft_node_without_peers_refuses_to_start_if_others_list_it(tmp_path: Path) -> None:
    nodes = [RaftNode(RaftConfig(name, ["a", "b", "c"]), cluster="known") for name in "abc"]
    for node in nodes[1:]:
        await node.start()

    with pytest.raises(ConfigError, match="b, c in this process list node a as a peer"):
        await RaftNode(RaftConfig("a"), tmp_path, cluster="known").start()

    for node in nodes:
        await node.stop()
