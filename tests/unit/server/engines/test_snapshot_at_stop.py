"""A stop saves a snapshot if the next start would rerun handlers."""

import asyncio

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication._server.engines import slow_tasks
from aegis_replication._server.runtime import machine_threads
from aegis_replication.state_machine.base import CommandMachine
from tests.support.storage_engines import Add, Controls, Count, SqliteTally, Tally
from tests.support.tally_clusters import add, all_applied, cluster_of, follower_of, until

pytestmark = pytest.mark.usefixtures("small_segments")


class InMemory(CommandMachine):
    kind = "in memory"

    def __init__(self, controls):
        self.controls, self.total, self.handlers = controls, 0, {Add: self.add}

    def add(self, command):
        self.controls.enter("n1", "add")
        self.total += 1
        return self.total

    def query(self, encoded):
        return self.total

    def freeze(self):
        return iter([msgspec.msgpack.encode(self.total)])

    def restore(self, pieces):
        self.total = msgspec.msgpack.decode(b"".join(pieces))


async def restart(cluster, node="n1"):
    await cluster.stop(node)
    await cluster.start(node)


@pytest.mark.parametrize(("kind", "shards"), [(Tally, None), (Tally, 2), (InMemory, None)])
async def test_start_after_a_stop_reruns_no_handler(kind, shards, tmp_path):
    async with cluster_of(kind, controls := Controls(), 1, directory=tmp_path, shards=shards) as cluster:
        await add(db := cluster.client(), 3, key="a")

        await restart(cluster)

        assert (await db.query(Count(), key="a"), controls.calls["add"]) == (3, 3)


async def test_transactional_engine_takes_no_checkpoint(tmp_path):
    async with cluster_of(SqliteTally, controls := Controls(), 1, directory=tmp_path) as cluster:
        await add(cluster.client(), 1)

    assert not controls.calls["checkpoint"]


async def test_stop_without_new_commands_takes_no_checkpoint(tmp_path):
    async with cluster_of(Tally, controls := Controls(), 1, directory=tmp_path) as cluster:
        await add(cluster.client(), 1)
        await restart(cluster)

        await cluster.stop("n1")

        assert controls.calls["checkpoint"] == 1


async def test_stop_keeps_the_log_that_a_follower_needs(tmp_path):
    async with cluster_of(Tally, Controls(), directory=tmp_path) as cluster:
        await add(cluster.client(), 3)
        await all_applied(cluster)
        log = cluster.nodes[node := await follower_of(cluster)].replica().raft.log

        await restart(cluster, node)

        replica = cluster.nodes[node].replica()
        assert replica.snapshots.newest.index > replica.raft.log.first == log.first == 1


async def test_sole_node_takes_no_command_after_its_snapshot_has_begun(tmp_path):
    async with cluster_of(Tally, controls := Controls(), 1, directory=tmp_path) as cluster:
        await add(db := cluster.client(), 1)
        replica, controls.held = cluster.nodes["n1"].replica(), {"copy"}
        stop = asyncio.ensure_future(cluster.stop("n1"))
        await until(lambda: controls.calls["copy"])

        late = asyncio.ensure_future(db.call(Add()))
        await until(lambda: replica.intake.commands or late.done())
        controls.released.set()
        await stop

        assert controls.calls["add"] == 1
        await cluster.start("n1")
        assert await late == 2


async def test_stop_waits_for_a_slow_checkpoint(tmp_path, monkeypatch):
    async with cluster_of(Tally, controls := Controls(), 1, directory=tmp_path) as cluster:
        await add(db := cluster.client(), 1)
        controls.held, looks, find = {"checkpoint"}, [], slow_tasks.SlowTasks.find
        stop = asyncio.ensure_future(cluster.stop("n1"))
        await until(lambda: controls.calls["checkpoint"])

        monkeypatch.setattr(slow_tasks, "SLOW_SECONDS", 0.0)
        monkeypatch.setattr(machine_threads, "STOP_SECONDS", 0.0)
        monkeypatch.setattr(slow_tasks.SlowTasks, "find", lambda self: looks.append(self) or find(self))
        await until(lambda: len(looks) > 5 or stop.done())
        monkeypatch.undo()
        controls.released.set()
        await stop

        await cluster.start("n1")
        assert (await db.query(Count()), controls.calls["add"]) == (1, 1)


async def test_failed_checkpoint_fails_no_stop_and_loses_nothing(tmp_path):
    async with cluster_of(Tally, controls := Controls(), 1, directory=tmp_path) as cluster:
        await add(db := cluster.client(), 1)
        controls.broken = {"checkpoint"}

        await restart(cluster)

        assert await db.query(Count()) == 1


async def test_stop_does_not_wait_for_a_halted_replica(tmp_path):
    async with cluster_of(Tally, controls := Controls(), 1, directory=tmp_path, shards=1) as cluster:
        await add(db := cluster.client(), 1, key="a")
        controls.broken = {"add"}
        call = asyncio.ensure_future(db.call(Add(), key="a"))
        await until(lambda: any(each.halted for each in cluster.nodes["n1"].groups.replicas.values()))
        call.cancel()

        async with asyncio.timeout(30):
            await cluster.stop("n1")

        assert not controls.calls["checkpoint"]


async def test_stop_does_not_wait_for_a_replica_that_has_lost_its_state(tmp_path):
    async with cluster_of(Tally, controls := Controls(), 1, directory=tmp_path) as cluster:
        await add(cluster.client(), 1)
        cluster.nodes["n1"].replica().commands.status.lose_state()

        async with asyncio.timeout(30):
            await cluster.stop("n1")

        assert not controls.calls["checkpoint"]


async def test_program_with_a_changed_handler_keeps_its_earlier_results(tmp_path):
    class Doubling(Tally):
        def add(self, command):
            self.total += 2

    async with aegis.open(tmp_path, state_machine=Tally) as db:
        await add(db, 2)

    async with aegis.open(tmp_path, state_machine=Doubling) as db:
        assert await db.query(Count()) == 2
