"""A node isn't ready while its engine can't open most of its shards. Later halts leave it ready."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._server.node import node as node_module
from aegis_replication.errors import IncompatibleVersion
from tests.support.inline_tasks import InlineTasks
from tests.support.storage_engines import Add, Controls, Tally
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.fixture(autouse=True)
def _tasks_on_the_loop(monkeypatch, small_segments):
    monkeypatch.setattr(InlineTasks, "now_seconds", lambda tasks: clock.now_seconds())
    monkeypatch.setattr(node_module, "MachineThreads", InlineTasks)


class Incompatible(Tally):
    def open(self, directory):
        raise IncompatibleVersion("these are the files of another version")


def failing_factory():
    raise RuntimeError("the factory is broken")


async def problems_of(node):
    """Return what the node's failed checks say, once it has had the time to start."""
    await asyncio.sleep(1)
    return [why for why in node.readiness().values() if why]


@pytest.mark.parametrize(
    ("faulty", "shards", "expected"),
    [
        (Incompatible, {2, 3}, ["can't open 2 of its 2 shards: see aegis status"]),
        (failing_factory, {2, 3}, ["can't open 2 of its 2 shards: see aegis status"]),
        (Incompatible, {2}, []),
    ],
    ids=["open", "factory", "half"],
)
def test_restarted_node_is_not_ready_if_most_of_its_shards_cannot_open(faulty, shards, expected):
    broken = set()
    engine = aegis.PerReplica(lambda replica: faulty() if replica.shard in broken else Tally())

    async def main():
        async with aegis.LocalCluster(1, state_machine=engine, shards=2, snapshot_threshold=2, seed=1) as cluster:
            for _ in range(3):  # so the shards restart from snapshots
                await cluster.client().call_all(Add())
            await cluster.stop("n1")

            broken.update(shards)

            node = await cluster.start("n1")
            return await problems_of(node), node.has_failed_shards

    assert run(main()) == (expected, bool(expected))


def test_node_stays_ready_if_a_command_halts_all_its_shards_even_after_a_restart():
    controls = Controls()
    engine = aegis.PerReplica(lambda replica: Tally(controls))

    async def main():
        async with aegis.LocalCluster(1, state_machine=engine, shards=1, seed=1) as cluster:
            controls.broken.add("add")

            with pytest.raises(aegis.OutcomeUnknown):
                await cluster.client().call(Add(), key="a", timeout=1)

            assert await problems_of(cluster.nodes["n1"]) == []
            await cluster.stop("n1")
            assert await problems_of(node := await cluster.start("n1")) == []
            assert node.replica(2).halted

    run(main())
