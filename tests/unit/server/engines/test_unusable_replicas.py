"""Tests of the replies of an engine's replicas that replay their logs, or have halted."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._client.rpc import replicas
from aegis_replication._core.replica import replay
from tests.support.storage_engines import Add, Controls, Count, Tally
from tests.support.tally_clusters import cluster_of, until
from tests.support.timeouts import timeout_error

pytestmark = pytest.mark.usefixtures("small_segments")


async def test_node_with_a_replaying_shard_serves_no_read_and_is_not_level(tmp_path, monkeypatch):
    monkeypatch.setattr(replay, "_BRIEF_MS", 0.0)
    async with cluster_of(Tally, controls := Controls(), shards=1, directory=tmp_path) as cluster:
        await cluster.client().call(Add(), key="a")
        await until(lambda: controls.calls["add"] >= 3)
        await cluster.kill("n3")  # a stop would save a snapshot, and leave nothing to replay
        controls.held.add(("n3", "add"))
        await cluster.start("n3")
        await until(lambda: 2 in cluster.nodes["n3"].groups.replicas and cluster.nodes["n3"].replica(2).raft.leader)
        address = cluster.nodes["n3"].status_report().client_address
        monkeypatch.setattr(replicas.Replicas, "_choose", lambda *_: address)
        db = cluster.client()

        for options in {"replica": "any"}, {"max_staleness": 5.0}, {"consistency": "one"}:
            assert await db.query(Count(), key="a", **options) == 1
        await until(lambda: any(node.groups.manager._has_replaying_shard("n3") for node in cluster.nodes.values()))
        assert not (await db.members()).find("n3").is_level


async def test_callers_learn_which_shard_has_halted_but_not_the_message(tmp_path):
    async def commit(seconds):
        tx = await aegis.TransactionCoordinator(db, timeout=seconds).begin()
        await tx.execute_on_shard(2, Add())
        await tx.commit()

    async with cluster_of(Tally, controls := Controls(), 1, shards=1) as cluster:
        await (db := cluster.client()).call(Add(), key="a")
        await db.query(Count(), key="a", replica="any")
        controls.broken.add("add")
        halting = asyncio.create_task(db.call(Add(), key="a"))
        await until(lambda: cluster.nodes["n1"].replica(2).halted)
        halting.cancel()
        await asyncio.gather(halting, return_exceptions=True)

        calls = (
            lambda seconds: db.call(Add(), key="a", timeout=seconds),
            lambda seconds: db.query(Count(), key="a", replica="any", timeout=seconds),
            lambda seconds: db.backup(tmp_path / "backup", timeout=seconds),
            commit,
        )
        errors = await asyncio.gather(*(timeout_error(call, "shard 2", "raised RuntimeError") for call in calls))

    for error in errors:
        assert "is broken" not in str(error)


async def test_client_with_only_the_address_of_a_replaying_node_reads_elsewhere(monkeypatch):
    monkeypatch.setattr(replay, "_BRIEF_MS", 0.0)
    async with cluster_of(Tally, controls := Controls()) as cluster:
        await cluster.stop("n3")
        await cluster.client().call(Add())
        controls.held.add(("n3", "add"))
        await cluster.start("n3")
        await until(lambda: controls.calls["add"] == 3)
        db = cluster.client()
        del db._exchange.endpoints[:2]

        assert await db.query(Count(), replica="any") == 1
