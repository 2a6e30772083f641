"""One transaction of an engine covers a batch of entries."""

import asyncio
import threading
from itertools import count

import pytest

from aegis_replication._server.node import machine_files
from aegis_replication.storage_engine import Command, handles
from tests.support.storage_engines import Add, Controls, Count, SqliteTally
from tests.support.tally_clusters import add, all_applied, cluster_of, engine_of, follower_of, until


class Wait(Command[None], tag=3):
    pass


class Recording(SqliteTally):
    def __init__(self, controls):
        super().__init__(controls)
        self.steps, self.times = [], []

    def begin(self):
        self.steps.append("begin")
        super().begin()

    def add(self, command):
        self.steps.append("add")
        self.times.append(self.now)
        return super().add(command)

    def save_metadata(self, changes):
        self.steps.append("metadata")
        super().save_metadata(changes)

    def commit(self):
        self.steps.append("commit")
        super().commit()


class Waiting(Recording):
    may_end = None

    @handles(Wait)
    def wait(self, command):
        assert self.may_end is None or self.may_end.wait(60)


@pytest.fixture(autouse=True)
def batches_without_time_limit(monkeypatch):
    monkeypatch.setattr(machine_files, "now_ms", lambda: 0.0)


async def hold(cluster, controls, name):
    """Hold the node `name` within a command."""
    controls.held = {(name, "add")}
    await add(cluster.client(), 1)
    await until(lambda: controls.calls["add"] == 3)


async def release(cluster, controls, name):
    """Let the node `name` continue once it knows that all entries are committed."""
    last_index = max(node.replica().raft.log.last_index for node in cluster.nodes.values())
    await until(lambda: cluster.nodes[name].replica().commands.unapplied[-1].index >= last_index)
    controls.released.set()


async def test_a_follower_commits_its_waiting_entries_once_with_their_times_and_sessions():
    async with cluster_of(Recording, controls := Controls()) as cluster:
        await hold(cluster, controls, name := await follower_of(cluster))
        for _ in range(3):
            await add(cluster.client(), 1)

        await release(cluster, controls, name)
        await all_applied(cluster)

        engine, leader = engine_of(cluster.nodes[name]), cluster.nodes[cluster.leader]
        assert engine.steps[-6:] == ["begin", "add", "add", "add", "metadata", "commit"]
        assert engine.times == engine_of(leader).times
        await cluster.kill(name)
        await cluster.start(name)
        await all_applied(cluster)
        assert cluster.nodes[name].replica().machine.session_count == leader.replica().machine.session_count > 3
        assert "add" not in engine_of(cluster.nodes[name]).steps


async def test_a_batch_ends_after_a_slow_entry(monkeypatch):
    monkeypatch.setattr(machine_files, "now_ms", count(step=1_000).__next__)
    async with cluster_of(Recording, controls := Controls()) as cluster:
        await hold(cluster, controls, name := await follower_of(cluster))
        await add(cluster.client(), 2)

        await release(cluster, controls, name)
        await all_applied(cluster)

        assert engine_of(cluster.nodes[name]).steps[-8:] == 2 * ["begin", "add", "metadata", "commit"]


async def test_an_unknown_command_halts_a_replica_after_the_entries_before_it_until_it_is_updated():
    kinds = [Waiting]
    async with cluster_of(lambda controls: kinds[-1](controls), controls := Controls()) as cluster:
        await cluster.kill(name := await follower_of(cluster))
        await add(db := cluster.client(), 2)
        await db.call(Wait())
        await add(db, 1)

        kinds.append(Recording)
        await cluster.start(name)

        await until(lambda: "doesn't know" in cluster.nodes[name].replica().halted)
        assert engine_of(cluster.nodes[name]).count(Count()) == 2
        await cluster.kill(name)
        kinds.pop()
        await cluster.start(name)
        await all_applied(cluster)
        assert controls.calls["add"] == 9


async def test_a_reply_does_not_wait_for_a_later_entry():
    async with cluster_of(Waiting, controls := Controls(), 1) as cluster:
        await add(db := cluster.client(), 1)
        replica, engine = cluster.nodes["n1"].replica(), engine_of(cluster.nodes["n1"])
        replica.commands._commit_ms = 1_000.0  # so that two entries may be in flight
        replica.commands.status.await_task()  # so that both wait when the next batch begins
        engine.may_end = threading.Event()
        quick = asyncio.ensure_future(db.call(Add()))
        await until(lambda: replica.commands.unapplied)
        slow = asyncio.ensure_future(db.call(Wait()))
        await until(lambda: len(replica.commands.unapplied) == 2)

        replica.commands.status.finish_task()

        assert await quick == controls.calls["add"] == 2
        engine.may_end.set()
        await slow


async def test_no_reply_precedes_its_commit():
    async with cluster_of(SqliteTally, controls := Controls(), 1) as cluster:
        await add(db := cluster.client(), 1)
        controls.held, commits = {"committed"}, controls.calls["committed"]

        call = asyncio.ensure_future(db.call(Add()))
        await until(lambda: controls.calls["committed"] > commits)
        await db.status()  # a round trip, which a reply would have preceded

        assert not call.done()
        controls.released.set()
        assert await call == 2
