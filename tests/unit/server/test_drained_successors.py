"""A drained node succeeds another leader only as a last resort. The tests run in virtual time."""

import asyncio

import pytest

from aegis_replication import LocalCluster
from aegis_replication.cluster import Cluster
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def count_led_groups(node):
    return sum(replica.raft.is_leader for replica in node.groups.replicas.values())


def test_transfer_leader_without_target_skips_a_drained_node():
    async def main():
        async with LocalCluster(3, seed=1, shards=2) as cluster:
            db = cluster.client()
            leader = await Cluster(db).drain("n3")
            await asyncio.sleep(1)

            assert await db.transfer_leader() not in (leader, "n3")

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("size", [2, 3])
def test_stopping_node_hands_shards_to_a_drained_node_only_if_no_other_exists(size):
    async def main():
        async with LocalCluster(size, seed=1, shards=4) as cluster:
            stopping, drained = cluster.nodes["n1"], cluster.nodes[f"n{size}"]
            await Cluster(cluster.client()).drain(drained.id)
            await asyncio.sleep(1)
            assert count_led_groups(stopping) > 0

            await stopping.drain()
            await asyncio.sleep(0.01)

            assert count_led_groups(drained) == (4 if size == 2 else 0)

    run(main())
