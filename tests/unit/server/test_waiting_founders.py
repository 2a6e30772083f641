"""A new cluster needs all its initial voters. The tests run in virtual time."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._server.assembly import LocalPorts, NodeParts
from aegis_replication._server.embedded import EmbeddedNode
from aegis_replication.config.arguments import config_from_raft
from aegis_replication.state_machine.commands import Put
from aegis_replication.transport import MemoryNetwork
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


@pytest.mark.promise("Nodes that have lost their data form no second cluster")
@pytest.mark.parametrize("shards", [None, 2])
def test_founders_wait_for_the_last_one_and_name_it(shards, caplog):
    def founder(name):
        return aegis.open(node_id=name, peers=["a", "b", "c"], shards=shards)

    async def warnings_of(db):
        return [text for status in await db.status() if status.node == "a" for text in status.report["warnings"]]

    async def main():
        async with founder("a") as db, founder("b"):
            with pytest.raises(aegis.Unavailable):
                await db.put("k", "early", timeout=60)
            assert "node=a: its data directory is new, so it doesn't vote until it has reached c:" in caplog.text
            assert "until it has reached c:" in (await warnings_of(db))[0]

            async with founder("c"):
                await db.put("k", "v")
                assert await warnings_of(db) == []

    run(main())


def test_founders_that_start_together_log_no_warning(caplog):
    async def main():
        first, second = (aegis.open(node_id=name, peers=["a", "b"]) for name in "ab")
        async with first, second:
            await first.put("k", "v")
            await asyncio.sleep(5)

    run(main())

    assert "until it has reached" not in caplog.text


def test_raft_node_names_the_missing_founder():
    async def main():
        network = MemoryNetwork()
        a, b = (aegis.RaftNode(aegis.RaftConfig(name, list("abc")), transport=network) for name in "ab")
        async with a, b:
            with pytest.raises(aegis.Unavailable, match="until it has reached c:"):
                await a.wait_leader(timeout=60)
            with pytest.raises(aegis.NotLeader) as refusal:
                await a.propose(Put("k", "v"))
            assert "until it has reached c:" in refusal.value.__notes__[0]

    run(main())


@pytest.mark.parametrize("level", ["quorum", "one"])
def test_client_that_first_meets_an_emptied_node_without_shards_reads_all_shards(level):
    """The flags of a restored cluster don't name its shards, so an emptied node claims to have none."""
    network, ports = MemoryNetwork(), LocalPorts()

    def node(name, shards):
        config = config_from_raft(aegis.RaftConfig(name, ["a", "b"]), {"sharding": shards})
        return EmbeddedNode(config, NodeParts(transport=network, local_ports=ports))

    async def main():
        members, emptied = [node("a", 4), node("b", 4)], node("a", None)
        for member in members:
            await member.start()
        async with aegis.Client(LocalDialer(ports), ["a", "b"], timeout=60) as db:
            for number in range(20):
                await db.put(f"key/{number}", "v", consistency="all")
        for member in members:
            await member.kill()
        await emptied.start()

        async with aegis.Client(LocalDialer(ports), ["a", "b"], timeout=60) as db:
            counting = asyncio.create_task(db.count(consistency=level))
            await asyncio.sleep(5)
            await emptied.kill()
            for member in members:
                await member.start()

            assert await counting == 20
        for member in members:
            await member.kill()

    run(main())
