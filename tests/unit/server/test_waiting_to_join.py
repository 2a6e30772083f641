"""Starting and restarting a node that is to join a cluster, in virtual time."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication import RaftConfig, RaftNode
from aegis_replication.errors import ConfigError, Unavailable
from aegis_replication.raft import AddLearner, Remove
from aegis_replication.state_machine.commands import Get, Put
from aegis_replication.transport import MemoryNetwork
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

pytestmark = pytest.mark.usefixtures("small_segments")


async def change(leader, step):
    """Change the members, and leave time for all that follows."""
    await asyncio.sleep(1)
    leader.node.replica().raft.propose_change(step)
    await leader.propose(Put("key", "value"))
    await asyncio.sleep(1)


def test_joins_waits_to_be_added_on_the_directory_of_a_refused_start(tmp_path):
    network = MemoryNetwork()

    def founder(name, storage=None):
        return RaftNode(RaftConfig(name, [1, 2, 3], priority=int(name == 1)), storage, transport=network)

    async def main():
        async with founder(1) as leader, founder(2):
            async with founder(3):
                await asyncio.sleep(2)
            async with founder(3, tmp_path) as emptied:
                await asyncio.sleep(1)
                assert emptied.leader is None
            await change(leader, Remove("3"))
            await asyncio.sleep(10)

            async with RaftNode(RaftConfig(3), tmp_path, transport=network, joins=True) as node:
                with pytest.raises(Unavailable):
                    await node.wait_leader(timeout=5)
                await change(leader, AddLearner("3", promote=True))

                assert (node.leader, node.node.status_report().home.voters) == ("1", ["1", "2", "3"])

    run(main())


@pytest.mark.parametrize("shards", [None, 2])
def test_open_with_joins_founds_no_cluster_on_a_directory_without_data(tmp_path, shards):
    async def main():
        async with aegis.open(tmp_path, node_id=3, peers=[1, 2, 3], shards=shards):
            await asyncio.sleep(1)

        async with aegis.open(tmp_path, node_id=3, joins=True, shards=shards) as db:
            with pytest.raises(Unavailable):
                await db.put("key", "value")

    run(main())


def test_sole_founder_keeps_its_cluster_when_it_restarts_with_joins(tmp_path):
    async def main():
        async with aegis.open(tmp_path, node_id=1) as db:
            await db.put("key", "value")

        async with RaftNode(RaftConfig(1), tmp_path, joins=True) as node:
            await node.wait_leader()

            assert (await node.read(Get("key"))).value == b"value"

    run(main())


@pytest.mark.parametrize("shards", [None, 1])
def test_joins_with_peers_is_refused_only_until_a_founder_has_data(tmp_path, shards):
    def founder(name, **options):
        return aegis.open(tmp_path / name, node_id=name, peers=["a", "b"], shards=shards, **options)

    async def main():
        async with founder("a"):
            await asyncio.sleep(1)

        with pytest.raises(ConfigError, match="joins=True, but peers lists other nodes"):
            await founder("a", joins=True).start()

        async with founder("a") as db, founder("b"):
            await db.put("key", "value")
        async with founder("a", joins=True) as db, founder("b", joins=True):
            assert (await db.get("key")).value == b"value"

    run(main())


def test_node_that_has_not_been_added_yet_restarts_with_joins_and_peers():
    node = RaftNode(RaftConfig("c", ["a", "b", "c"]), transport=MemoryNetwork(), joins=True)

    async def main():
        for _ in range(2):
            async with node:
                assert node.node.status_report().home.voters == []

    run(main())


@pytest.mark.parametrize("make_network", [MemoryNetwork, lambda: None], ids=["own", "default"])
def test_added_node_starts_and_restarts_with_joins_on_a_network_in_memory(make_network):
    network = make_network()
    joiner = RaftNode(RaftConfig(2, priority=0), transport=network, joins=True)

    async def main():
        async with RaftNode(RaftConfig(1), transport=network) as leader:
            await change(leader, AddLearner("2", promote=True))

            for _ in range(2):
                async with joiner:
                    await asyncio.sleep(1)

                    assert (joiner.leader, joiner.node.status_report().home.voters) == ("1", ["1", "2"])

    run(main())
