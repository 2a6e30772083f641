"""A node that is added right after one of its name was decommissioned."""

import asyncio

from aegis_replication import LocalCluster
from aegis_replication.cluster import Cluster
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def test_added_node_does_not_inherit_a_finished_decommission():
    async def main():
        async with LocalCluster(3, shards=1, seed=1, timeout=60) as cluster:
            db, name = cluster.client(), await cluster.add_node()
            await Cluster(db).decommission(name, wait=False)
            while (await db.members()).find(name):  # noqa: ASYNC110  # asking the manager would make it catch up
                await asyncio.sleep(0.005)

            await db.add_node(name, f"{name}.invalid:1", wait=False)

            assert {row.node: row.state for row in (await Cluster(db).shards()).nodes}[name] == "up"

    run(main())
