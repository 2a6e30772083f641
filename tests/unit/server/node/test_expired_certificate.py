"""A node whose certificate has expired lets the nodes with valid ones lead."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import aegis_replication as aegis
from aegis_replication._server import assembly
from aegis_replication._server.observability.early_warnings import CHECK_SECONDS, EarlyWarnings
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

NAMES = ("n1", "n2", "n3")


@pytest.fixture
def successors(monkeypatch):
    """Return the peers that each node finds, by its name, in place of a search over TLS."""
    found = {}

    class Scripted(EarlyWarnings):
        def __init__(self, node, *_):
            super().__init__(node)
            self.has_certificate = True

        async def find_successors(self, addresses):
            return frozenset(addresses.keys() & found.get(self._node, ()))

    monkeypatch.setattr(assembly, "EarlyWarnings", Scripted)
    monkeypatch.setattr("aegis_replication._server.node.node.CHECK_SECONDS", CHECK_SECONDS / 10)
    return found


@asynccontextmanager
async def three_nodes(**options):
    """Run three nodes, of which n1 has the highest priority."""
    nodes = [aegis.open(node_id=name, peers=NAMES, priority=1 + (name == "n1"), **options) for name in NAMES]
    async with nodes[0], nodes[1], nodes[2]:
        await asyncio.sleep(5)
        yield [each.node for each in nodes]


def led_by(node):
    return [group for group, replica in node.groups.replicas.items() if replica.raft.is_leader]


def terms(node):
    return [replica.raft.term for replica in node.groups.replicas.values()]


@pytest.mark.parametrize("shards", [None, 3])
def test_leadership_stays_with_a_valid_certificate_until_the_renewal(successors, shards):
    async def main():
        async with three_nodes(shards=shards) as (n1, n2, _):
            assert led_by(n1)

            successors["n1"] = {"n2", "n3"}
            await asyncio.sleep(3)
            before = terms(n2)
            await asyncio.sleep(8)

            assert (led_by(n1), terms(n2)) == ([], before)
            if shards:
                assert "n1" not in {each.shard.voters[0] for each in n2.groups.catalog.placements.values()}

            successors.clear()
            await asyncio.sleep(15)

            assert len(led_by(n1)) == (2 if shards else 1)

    run(main())


@pytest.mark.parametrize("valid", ["n2", "n3"])
def test_only_a_peer_with_a_valid_certificate_takes_over(successors, valid):
    async def main():
        async with three_nodes() as nodes:
            successors["n1"] = {valid}
            await asyncio.sleep(2)
            return [node.id for node in nodes if led_by(node)]

    assert run(main()) == [valid]


def test_node_whose_own_program_makes_calls_keeps_leading(successors):
    async def main():
        nodes = [aegis.open(node_id=name, peers=NAMES, priority=1 + (name == "n1")) for name in NAMES]
        async with nodes[0], nodes[1], nodes[2]:
            await asyncio.sleep(5)
            await nodes[0].put("key", "value")

            successors["n1"] = {"n2", "n3"}
            await asyncio.sleep(3)

            assert led_by(nodes[0].node)

    run(main())
