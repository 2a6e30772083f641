"""`drain` of a node that the client's leader takes for a follower. The tests run in virtual time."""

import asyncio

import pytest

from aegis_replication import LocalCluster
from aegis_replication.cluster import Cluster
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def test_drain_does_not_trust_a_leader_that_was_cut_off():
    async def main():
        async with LocalCluster(3, seed=1, check_quorum=False) as local:
            await (db := local.client()).put("k", "v")
            local.partition([old := (await db.members()).leader])
            while local.leader in (old, None):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            new = local.leader
            assert (await db.members()).leader == old != new

            assert await Cluster(db).drain(new) == local.leader != new

    run(main())


@pytest.mark.parametrize("stopped", [0, 1, 2])
def test_drain_of_a_follower_needs_neither_that_node_nor_a_majority(stopped):
    async def main():
        async with LocalCluster(3, seed=1, check_quorum=False) as local:
            await (db := local.client()).put("k", "v")
            leader = local.leader
            followers = sorted(local.nodes.keys() - {leader})
            for name in followers[:stopped]:
                await local.kill(name)

            async with asyncio.timeout(0.1):
                assert await Cluster(db).drain(followers[0]) == leader

    run(main())


def test_drain_does_not_wait_for_a_silent_follower(monkeypatch):
    async def main():
        async with LocalCluster(3, seed=1) as local:
            await (db := local.client()).put("k", "v")
            follower = min(local.nodes.keys() - {local.leader})
            ask = db._exchange.ask_status
            monkeypatch.setattr(
                db._exchange, "ask_status", lambda at, *rest: asyncio.Future() if follower in at else ask(at, *rest)
            )

            async with asyncio.timeout(0.1):
                assert await Cluster(db).drain(follower) == local.leader

    run(main())
