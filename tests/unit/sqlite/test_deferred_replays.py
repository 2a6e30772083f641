"""A follower of an SQLiteEngine replays lazily under load, and only while nothing needs its state."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from aegis_replication._server.node import node
from tests.support import inline_tasks
from tests.support.sqlite_clusters import (
    Scripted,
    _engines_in_virtual_time,  # noqa: F401
    command,
    in_virtual_time,
    query,
    running,
    until,
)
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

ADD, COUNT = command("insert into t values (null)"), query("select count(*) from t")


@pytest.fixture(autouse=True)
def _deferred_without_a_time_limit(_engines_in_virtual_time, monkeypatch):  # noqa: F811
    monkeypatch.setattr(node, "MachineThreads", inline_tasks.DeferringTasks)
    monkeypatch.setattr(inline_tasks, "DEFER_SECONDS_MAX", 3600)


@asynccontextmanager
async def after_writes():
    """Yield a cluster and its followers' replicas, right after ten writes of which they know nine as committed."""
    async with running(Scripted, 3) as (cluster, db):
        await db.call(ADD)
        await asyncio.sleep(1)
        for _ in range(10):
            await db.call(ADD)
        yield cluster, [each.replica() for each in cluster.nodes.values() if each.id != cluster.leader]


def lag_of(replica):
    return replica.raft.log.committed - replica.applied


@in_virtual_time
async def test_followers_lag_during_writes():
    async with after_writes() as (_, followers):
        assert [lag_of(each) > 5 for each in followers] == [True] * 2


@in_virtual_time
async def test_followers_catch_up_once_the_writes_end():
    async with after_writes() as (_, followers):
        await asyncio.sleep(0.1)

        assert [each.applied for each in followers] == [each.raft.log.last_index for each in followers]


@in_virtual_time
async def test_read_of_any_age_waits_for_the_deferred_entries():
    async with after_writes() as (cluster, _):
        db = cluster.client()
        counts = await asyncio.gather(*(db.query(COUNT, consistency="one") for _ in range(9)))

    assert min(counts) >= [[9]]


@in_virtual_time
async def test_follower_catches_up_when_it_is_elected():
    async with after_writes() as (cluster, followers):
        await cluster.kill(cluster.leader)
        await until(lambda: any(each.raft.is_leader for each in followers))
        await asyncio.sleep(0.02)

        assert [lag_of(each) for each in followers if each.raft.is_leader] == [0]


@in_virtual_time
async def test_follower_lags_by_a_limited_number_of_entries():
    async with after_writes() as (cluster, followers):
        db, lags = cluster.client(), []
        for _ in range(150):
            await db.call(ADD)
            lags += map(lag_of, followers)

    assert 20 < max(lags) < 50
