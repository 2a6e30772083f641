"""Methods of a storage engine that are slow or stuck: what clients, operators, the leadership and a stop do."""

import asyncio
import re
import sys
from contextlib import asynccontextmanager

import pytest

import aegis_replication as aegis
from aegis_replication._server.engines import abandoned, slow_tasks
from aegis_replication._server.node import stall_timer
from aegis_replication._server.node.metrics import node_metrics
from aegis_replication._server.runtime import machine_threads
from tests.support import sqlite_clusters
from tests.support.storage_engines import Add, Controls, Count, SqliteTally, Tally

long = pytest.mark.long


@pytest.fixture
def controls(monkeypatch):
    monkeypatch.setattr(stall_timer, "_INTERVAL_SECONDS", 0.01)
    return Controls()


@asynccontextmanager
async def running(controls, size=1, kind=Tally, **options):
    machine = aegis.PerReplica(lambda replica: kind(controls))
    async with aegis.LocalCluster(size, state_machine=machine, timeout=30, **options) as cluster:
        try:
            await (db := cluster.client()).call(Add(), key="a")
            await until(lambda: controls.calls["add"] == size)
            yield cluster, db
        finally:
            controls.released.set()


async def until(is_reached):
    async with asyncio.timeout(30):
        while not is_reached():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def hold(controls, method, call, count=1):
    """Start `call`, and return its future once `count` threads are held in `method`."""
    controls.held, expected = {method}, controls.calls[method] + count
    future = asyncio.ensure_future(call)
    await until(lambda: controls.calls[method] == expected)
    return future


def pass_a_minute(replica):
    for _ in range(60):
        replica.stalls.pass_time(1000.0)


async def test_a_slow_method_is_named_but_its_node_stays_ready(controls, monkeypatch, caplog):
    async with running(controls) as (cluster, db):
        node = cluster.nodes["n1"]
        assert not any(node.readiness().values())
        call = await hold(controls, "add", db.call(Add()))
        monkeypatch.setattr(slow_tasks, "SLOW_SECONDS", 0.0)
        pass_a_minute(node.replica())

        named = re.compile(r"a command has been running for \d+ s, in Tally\.add \(.*storage_engines\.py:\d+\)")
        assert any(map(named.search, node.status()["warnings"]))
        assert not any(node.readiness().values())
        await until(lambda: named.search(caplog.text))
        controls.released.set()
        assert await call == 2
        assert not any(map(named.search, node.status()["warnings"]))


async def test_metrics_show_the_lag_and_each_handler_and_checkpoint(controls, tmp_path):
    async with running(controls) as (cluster, db):
        await asyncio.gather(*(db.call(Add()) for _ in range(9)), db.query(Count()))
        await db.backup(tmp_path / "backup")
        call = await hold(controls, "add", db.call(Add()))

        values = {(each.name, *each.labels): each.value for each in node_metrics(cluster.nodes["n1"])}

        works = ("command", "query", "checkpoint", "copy")
        assert [values["aegis_engine_duration_seconds", "1", work].count for work in works] == [10, 1, 1, 1]
        assert values["aegis_raft_apply_lag_entries", "1"] == 1
        assert ("aegis_engine_running_seconds", "1") in values
        call.cancel()


async def test_metrics_count_each_handler_of_an_sqlite_engine_once():
    async with sqlite_clusters.running() as (cluster, db):
        await asyncio.gather(*(db.call(sqlite_clusters.command("select 1")) for _ in range(9)))

        values = {(each.name, *each.labels): each.value for each in node_metrics(cluster.nodes["n1"])}

        assert values["aegis_engine_duration_seconds", "1", "command"].count == 9


@pytest.mark.parametrize(("shards", "group"), [(None, 1), pytest.param(1, 2, marks=long)])
async def test_a_stuck_leader_hands_over_to_a_replica_that_has_applied_more(shards, group, controls, monkeypatch):
    monkeypatch.setattr(slow_tasks, "STUCK_SECONDS", 0.05)
    async with running(controls, 3, shards=shards) as (cluster, db):
        stuck = next(node for node in cluster.nodes.values() if node.replica(group).raft.is_leader)
        controls.held = {(stuck.id, "add")}

        assert await db.call(Add(), key="a") == 2

        assert not stuck.replica(group).raft.is_leader
        assert "in Tally.add" in stuck.status()["groups"][str(group)]["stalled"]
        assert bool(stuck.readiness()["progress"]) == (shards is None)
        assert controls.calls["add"] == 6


@pytest.mark.parametrize(("method", "count"), [("add", 3), pytest.param("query", 1, marks=long)])
@pytest.mark.promise("A slow method of an engine")
async def test_a_leader_stays_if_a_successor_would_be_stuck_too(method, count, controls, monkeypatch):
    async with running(controls, 3) as (cluster, db):
        node = cluster.nodes[await cluster.wait_leader()]
        term = node.replica().raft.term
        slow = await hold(controls, method, db.call(Add()) if method == "add" else db.query(Count()), count)
        later = asyncio.ensure_future(db.call(Add()))
        monkeypatch.setattr(slow_tasks, "STUCK_SECONDS", 0.0)

        await asyncio.wait([later], timeout=0.2)

        assert node.replica().raft.term == term
        controls.released.set()
        await asyncio.gather(slow, later)


@pytest.mark.parametrize("has_directory", [False, True])
async def test_a_stop_gives_up_on_a_stuck_method_but_keeps_its_files(has_directory, controls, monkeypatch, tmp_path):
    async with running(controls, directory=tmp_path if has_directory else None) as (cluster, db):
        (await hold(controls, "add", db.call(Add()))).cancel()
        closes = controls.calls["close"]

        with monkeypatch.context() as patch:
            patch.setattr(machine_threads, "STOP_SECONDS", 0.0)
            await cluster.stop("n1")

        with pytest.raises(aegis.AegisError, match=r"since before its stop|in use"):
            await cluster.start("n1")
        assert controls.calls["close"] == closes
        controls.released.set()
        await until(lambda: not abandoned._in_use)
        assert controls.calls["close"] == closes + 1
        await cluster.start("n1")
        assert await db.query(Count()) == 2


async def test_a_stop_drops_queued_queries_and_closes_after_the_running_ones(controls):
    async with running(controls, kind=SqliteTally) as (cluster, db):
        queries = [asyncio.ensure_future(db.query(Count())) for _ in range(5)]
        queries.append(await hold(controls, "query", db.query(Count()), SqliteTally.readers))
        machine, closes = cluster.nodes["n1"].replica().machine, controls.calls["close"]

        stop = asyncio.ensure_future(cluster.stop("n1"))
        await until(lambda: machine.is_stopping)
        assert controls.calls["close"] == closes
        controls.released.set()
        await stop

        assert (controls.calls["query"], controls.calls["close"]) == (SqliteTally.readers, closes + 1)
        for query in queries:
            query.cancel()


@pytest.mark.parametrize("replica", ["leader", pytest.param("any", marks=long)])
@pytest.mark.parametrize("end", ["timeout", "close", pytest.param("cancel", marks=long)])
async def test_a_query_whose_caller_has_given_up_is_not_started(end, replica, controls):
    async with running(controls) as (cluster, db):
        reads, other = cluster.nodes["n1"].replica().reads, cluster.client()
        first = await hold(controls, "query", db.query(Count()))
        second = asyncio.ensure_future(other.query(Count(), replica=replica, timeout=0.1 if end == "timeout" else 60))
        await until(lambda: reads.count == 2)

        if end == "close":
            await other.close()
        elif end == "cancel":
            second.cancel()
        await asyncio.gather(second, return_exceptions=True)
        await until(lambda: len(reads._awaited) == 1)
        controls.released.set()

        assert (await first, await db.query(Count()), controls.calls["query"]) == (1, 1, 2)


@pytest.mark.promise("A slow method of an engine")
async def test_a_burst_of_commands_leaves_the_event_loop_free(controls):
    interval = sys.getswitchinterval()
    async with running(controls) as (_, db):
        calls = await hold(controls, "add", asyncio.gather(*(db.call(Add()) for _ in range(500))))

        await db.members()

        controls.released.set()
        assert sorted(await calls) == [*range(2, 502)]
        assert sys.getswitchinterval() == interval


async def test_six_shards_in_native_calls_do_not_hold_up_a_seventh(controls):
    async with running(controls, shards=7) as (_, db):
        quick, *slow = [shard.id for shard in await db.shard_map()]
        queries = await hold(controls, "query", asyncio.gather(*(db.query(Count(), shard=each) for each in slow)), 6)

        assert await db.call(Add(), shard=quick)

        controls.released.set()
        await queries


@long
async def test_slow_queries_of_all_shards_run_once_each(controls):
    async with running(controls, 3, SqliteTally, shards=6) as (cluster, db):
        shards = await db.shard_map()
        # A query follows the leadership, which moves to each shard's first voter after the start.
        await until(lambda: all(cluster.nodes[each.voters[0]].replica(each.id).raft.is_leader for each in shards))
        calls = [db.query(Count(), shard=each.id, replica=at) for each in shards for at in ("leader", "any")]
        queries = await hold(controls, "query", asyncio.gather(*calls), 12)

        await asyncio.wait([queries], timeout=4)  # longer than a client waits for a silent node
        controls.released.set()

        assert (sum(await queries), controls.calls["query"]) == (2, 12)


@long
async def test_a_backup_of_shards_waits_for_slow_checkpoints(controls, tmp_path):
    async with running(controls, 3, shards=4) as (_, db):
        backup = await hold(controls, "checkpoint", db.backup(tmp_path / "backup"), 4)

        await asyncio.wait([backup], timeout=1.5)
        controls.released.set()

        await backup
        assert controls.calls["checkpoint"] == 4


@long
@pytest.mark.parametrize("method", ["checkpoint", "copy", "open"])
async def test_a_follower_gets_a_slow_snapshot_without_an_election(method, controls):
    async with running(controls, 3, SqliteTally, snapshot_threshold=5, trailing_entries=1) as (cluster, db):
        leader = cluster.nodes[await cluster.wait_leader()].replica()
        behind = min(cluster.nodes.keys() - {leader.node})
        follower, term = cluster.nodes[behind].replica(), leader.raft.term
        cluster.partition([behind], cluster.nodes.keys() - {behind})
        while leader.raft.log.base.index <= follower.raft.log.last_index + 20:
            await db.call(Add())
        cluster.heal()
        caught_up = await hold(controls, method, until(lambda: follower.applied == leader.applied))

        await asyncio.wait([caught_up], timeout=1)
        if method == "open":
            pass_a_minute(follower)
        assert not follower.stalled
        controls.released.set()

        await caught_up
        assert (leader.raft.term, controls.calls["checkpoint"]) == (term, 1)
