"""Tests of real sharded nodes: bootstrap, joining and leaving, and their logs, probes and metrics."""

import asyncio
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication._core.protocol.management import SetNodeState
from aegis_replication._server.assembly import make_node
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication._server.observability.metrics import METRICS
from aegis_replication._server.observability.rows import single_node_summary
from aegis_replication.events import LeaderChanged, SnapshotMade
from tests.support.free_ports import addresses

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 60.0


async def until(look: Callable[[], Any]) -> Any:
    """Return the first true value that `look` gives."""
    async with asyncio.timeout(HUNG_SECONDS):
        while True:
            if found := look():
                return found
            await asyncio.sleep(0.02)


@pytest.mark.parametrize(("shards", "said"), [(None, "n2 has none"), (3, "n2 has strategy = hash, shard_count = 3")])
async def test_bootstrap_fails_when_initial_voters_disagree_on_shards(
    shards: int | None, said: str, caplog: pytest.LogCaptureFixture
) -> None:
    peers = dict(zip(("n1", "n2"), addresses(2), strict=True))

    async with (
        aegis.open("memory", node_id="n1", peers=peers, listen="127.0.0.1:0", shards=2) as one,
        aegis.open("memory", node_id="n2", peers=peers, listen="127.0.0.1:0", shards=shards) as other,
    ):
        for db in (one, other):
            [reason] = (await until(lambda db=db: db.node.status()["refused_by"])).values()
            assert said in reason
            assert db.node.leader is None

    assert "disagree about [sharding]" in caplog.text


@pytest.mark.tcp_only
async def test_joining_node_waits_for_its_cluster_and_adopts_its_sharding(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cluster_address, http = addresses(2)
    flags = {
        "cluster.node_id": "n2",
        "cluster.join": cluster_address,
        "node.data": str(tmp_path / "n2"),
        "node.http": http,
    }
    ports = {"node.listen": "127.0.0.1:0", "node.peer_listen": "127.0.0.1:0"}
    making = asyncio.ensure_future(make_node(aegis.load_config(flags=flags | ports, environment={})))
    await until(lambda: "waiting for the cluster" in caplog.text)
    reader, writer = await asyncio.open_connection(*http.split(":"))
    writer.write(b"GET /readyz HTTP/1.0\r\n\r\n")
    assert b"is waiting to join its cluster" in await reader.read()
    writer.close()
    assert not (tmp_path / "n2").exists()

    async with aegis.open(shards=2, listen=cluster_address):
        node = await making
    await node.start()
    checks = node.readiness()
    await node.stop()

    assert (node.options.peer_info.is_sharded, node.options.peer_info.sharding) == (True, "")
    assert node.storage.identity.joins
    assert checks["shards"] == "has not received the shard map yet"


@pytest.mark.long
async def test_decommissioning_moves_shards_to_the_remaining_node(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    sharding = aegis.Sharding(shard_count=2, replication_factor=1)
    async with aegis.LocalCluster(
        1, directory=tmp_path, shards=sharding, timeout=HUNG_SECONDS, snapshot_threshold=5
    ) as cluster:
        db, old = cluster.client(), cluster.nodes["n1"]
        for number in range(40):
            await db.put(f"k{number}", "v")
        await until(lambda: list(tmp_path.glob("n1/snapshots/2-*.snap")))
        usual, with_shards = old.events(), old.events(shards=True)

        new = await cluster.add_node()
        await db.manage(SetNodeState("n1", "leaving"))
        await until(lambda: "node=n1: is decommissioned" in caplog.text)
        await until(lambda: cluster.leader == new and not any(cluster.nodes[new].readiness().values()))

        assert "is decommissioned" in old.readiness()["member"]
        assert {*old.groups.replicas, *old.notifications.leader_changes} == {0}
        assert not {2, 3} & {*old.storage.snapshots.groups()}

    assert not [event async for event in usual if getattr(event, "group", 0) or isinstance(event, SnapshotMade)]
    assert {event.group async for event in with_shards if isinstance(event, LeaderChanged)} == {0, 2, 3}
    routine = [record.getMessage() for record in caplog.records if record.levelno == logging.INFO]
    assert not [line for line in routine if ("snapshot" if line.startswith("group=0") else "role=") in line]
    async with aegis.LocalCluster(1, directory=tmp_path, timeout=HUNG_SECONDS) as cluster:
        assert await cluster.client().count() == 40


async def test_sixth_node_is_a_learner_of_the_catalog() -> None:
    async with aegis.LocalCluster(4, shards=1, timeout=HUNG_SECONDS) as cluster:
        added = [await cluster.add_node(), await cluster.add_node()]

        members = await cluster.client().members()

    assert [members.find(name).role for name in added] == ["voter", "learner"]


@pytest.mark.long
async def test_status_and_metrics_report_under_replicated_shards() -> None:
    async with aegis.LocalCluster(3, shards=2, timeout=HUNG_SECONDS) as cluster:
        await cluster.client().count()

        await cluster.stop("n1")

        def leader_that_has_noticed() -> Any:
            for node in cluster.nodes.values():
                if (seen := node.shard_overview()) and all(set(row.copies) == {"n2", "n3"} for row in seen.shards):
                    return node
            return None

        leader = await until(leader_that_has_noticed)
        page = single_node_summary(leader.status_report(), leader.shard_overview())
        figures = {(each.name, *each.labels): each.value for each in node_metrics(leader)}

    assert "shards with fewer than 3 replicas: 2, 3" in page["troubles"]
    assert {"moving", "remaining_s"} <= page["shards"].keys()
    assert figures["aegis_shard_missing_copies", "2"] == 1
    assert {each.name for each in METRICS if "shard" in each.name} <= {name for name, *_ in figures}
