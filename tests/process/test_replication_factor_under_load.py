"""The replication factor of real processes changes under load."""

import asyncio

import pytest

from aegis_replication import Sharding, connect
from aegis_replication.cluster import Cluster

pytestmark = pytest.mark.usefixtures("small_segments")

HUNG_SECONDS = 120.0


@pytest.mark.long
async def test_changing_replication_factor_with_a_kill_loses_no_write(cluster_of, loaded):
    # With spare nodes, the adaptive policy would split a shard whenever the machine is fast enough to make it busy.
    nodes = cluster_of(count=5, sharding=Sharding(shard_count=2, replication_factor=1, adaptive=False))
    nodes.start()
    nodes.wait_at_rest()

    async with connect(nodes.url, timeout=HUNG_SECONDS) as db, loaded(nodes, 1) as load:
        for factor in (3, 5):
            await load.wait_more(100)
            await Cluster(db).wait_at_rest(timeout=HUNG_SECONDS)
            overview = await Cluster(db).set_replication_factor(factor, timeout=HUNG_SECONDS)
            assert [len(row.voters) for row in overview.shards] == [factor] * 2
        await asyncio.to_thread(nodes.nodes[overview.shards[0].voters[0]].kill)
        overview = await Cluster(db).set_replication_factor(3, timeout=HUNG_SECONDS)
        await load.wait_more(100)

        assert [len(row.voters) for row in overview.shards] == [3, 3]
        assert await load.find_lost() == []
