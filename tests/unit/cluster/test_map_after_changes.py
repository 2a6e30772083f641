"""A client's `shard_of` knows the splits and merges that the client has waited for."""

import pytest

from aegis_replication import Cluster, LocalCluster
from aegis_replication._client.rpc.routes import RouteTable
from aegis_replication.errors import Unavailable
from aegis_replication.shard.catalog import Sharding
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

RANGES = Sharding(strategy="range", replication_factor=1)


@pytest.mark.parametrize("stale_answers", [0, 2])
def test_shard_of_follows_own_split_and_merge(monkeypatch, stale_answers):
    adopt, stale = RouteTable._adopt, []
    monkeypatch.setattr(RouteTable, "_adopt", lambda *arguments: stale.pop() if stale else adopt(*arguments))

    async def main():
        async with LocalCluster(1, shards=RANGES, seed=1) as local:
            db = local.client()
            cluster, left = Cluster(db), await db.shard_of("z")

            stale.extend([None] * stale_answers)
            await cluster.split(left, at="m")
            right = await db.shard_of("z")
            assert right != left

            stale.extend([None] * stale_answers)
            await cluster.merge(right, into=left)
            assert await db.shard_of("z") == left

    run(main())


@pytest.mark.parametrize("is_reachable", [False, True])
def test_split_succeeds_although_no_current_map_can_be_fetched(monkeypatch, is_reachable):
    async def ask_in_vain(routes, address):
        if not is_reachable:
            raise Unavailable(f"{address} doesn't answer")

    async def main():
        async with LocalCluster(1, shards=RANGES, seed=1) as local:
            db = local.client()
            shard = await db.shard_of("z")
            monkeypatch.setattr(RouteTable, "_ask_routes", ask_in_vain)

            assert len((await Cluster(db).split(shard, at="m")).shards) == 2

    run(main())
