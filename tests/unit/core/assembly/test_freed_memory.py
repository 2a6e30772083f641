"""A replica that ends frees its log, state and sessions at once, although its parts are in reference cycles."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._server.node import node
from aegis_replication.storage_engine import Command, handles
from tests.aging.measuring import measure_garbage, without_collections
from tests.support.disk_extra import import_or_skip
from tests.support.inline_tasks import InlineTasks
from tests.support.own_machines import Add, Journal
from tests.support.storage_engines import Tally
from tests.support.stored_shards import _quick_disks  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

LARGE = bytes(100_000)
ONE_COPY = aegis.Sharding("range", 1, replication_factor=1, auto_rebalance=False, adaptive=False)
ONE_HASHED_COPY = aegis.Sharding("hash", 1, replication_factor=1, auto_rebalance=False)


class Document(aegis.StateMachine):
    content: bytes = b""

    @aegis.command
    def write(self, content: bytes) -> None:
        self.content = content


class Echo(Journal):
    """A machine without state, whose results stay in the sessions."""

    def add(self, command):
        return command.line


class Repeat(Command[bytes], tag=3):
    line: bytes


class EchoEngine(Tally):
    """An engine whose results stay in the sessions."""

    @handles(Repeat)
    def repeat(self, command):
        return command.line


@pytest.fixture(params=["memory", "disk"])
def store_options(request, tmp_path):
    if request.param == "disk":
        import_or_skip("reclaiming")
    return {"store": request.param, "directory": tmp_path, "machines": [Document], "seed": 1}


async def fill(db):
    """Put a large value into the log, a row, the history, an instance, and the results of a session."""
    for key in ("a", "z"):
        await db.put(key, LARGE, ttl=10**6)
        await db.instance(Document, key).write(LARGE)
        await db.instance(Document, f"{key} last").write(b"small")  # a replica keeps the instance that ran last
    await db.put("taken", LARGE)
    await db.take("taken")


async def move(cluster):
    operator = aegis.Cluster(cluster.client())
    (shard,) = (await operator.shards()).shards
    (spare,) = {*cluster.nodes} - {*shard.voters}
    await operator.move(shard.id, *shard.voters, spare)


async def data_in_garbage_after(cluster, change):
    """Return the size of the byte strings that only a garbage collection would free after `change`."""
    with without_collections():
        await change
        await asyncio.sleep(2)
        return measure_garbage([cluster, asyncio.get_running_loop()])["bytes"]


def test_moved_shard_of_keys_leaves_no_data_to_the_garbage_collector(store_options):
    async def main():
        async with aegis.LocalCluster(2, shards=ONE_COPY, **store_options) as cluster:
            await fill(cluster.client())

            assert await data_in_garbage_after(cluster, move(cluster)) < len(LARGE)

    run(main())


def test_merged_shard_leaves_no_data_to_the_garbage_collector(store_options):
    async def main():
        async with aegis.LocalCluster(1, shards=ONE_COPY, **store_options) as cluster:
            operator = aegis.Cluster(db := cluster.client())
            await operator.split((await operator.shards()).shards[0].id, at="m")
            await fill(db)
            receiver, donor = [each.id for each in (await operator.shards()).shards]

            assert await data_in_garbage_after(cluster, operator.merge(donor, into=receiver)) < len(LARGE)
            assert (await db.get("z")).value == LARGE

    run(main())


def test_former_single_group_holds_no_data_once_shards_are_enabled(store_options):
    async def main():
        async with aegis.LocalCluster(1, **store_options) as cluster:
            await fill(db := cluster.client())
            former = cluster.nodes["n1"].groups.home  # the node keeps its machine, so that isn't garbage

            await aegis.Cluster(db).enable_shards(ONE_COPY)

            state = former.machine.inner
            assert (len(former.raft.log), former.machine.session_count) == (0, 0)
            assert (state.tracked, state.instances.tables) == (None, {})
            assert (await db.get("z")).value == LARGE

    run(main())


@pytest.mark.parametrize(("make", "command"), [(Echo, Add), (EchoEngine, Repeat)], ids=["machine", "engine"])
def test_moved_shard_of_an_own_machine_leaves_no_entry_or_result_to_the_garbage_collector(make, command, monkeypatch):
    monkeypatch.setattr(InlineTasks, "now_seconds", lambda tasks: clock.now_seconds())
    monkeypatch.setattr(node, "MachineThreads", InlineTasks)

    async def main():
        machine = aegis.PerReplica(lambda replica: make())
        async with aegis.LocalCluster(2, shards=ONE_HASHED_COPY, state_machine=machine, seed=1) as cluster:
            for line in (LARGE, b"small"):  # an engine's adapter keeps the last entry
                await cluster.client().call(command(line), key="a")

            assert await data_in_garbage_after(cluster, move(cluster)) < len(LARGE)

    run(main())
