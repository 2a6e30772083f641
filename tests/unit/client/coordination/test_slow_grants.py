"""Tests of a lock whose lease expires before the reply to its grant arrives."""

import asyncio

import aegis_replication as aegis
from aegis_replication._client.coordination import lease
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def test_lock_is_acquired_anew_if_its_lease_expires_during_the_grant(monkeypatch):
    grant, delays = lease.grant, [4]

    async def grant_slowly(*arguments):
        is_granted = await grant(*arguments)
        await asyncio.sleep(delays.pop() if delays else 0)
        return is_granted

    monkeypatch.setattr(lease, "grant", grant_slowly)

    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster, (db := cluster.client()).lock("job", ttl=2):
            assert await db.get("locks/{job}/holder/0") is not None

    run(main())


def test_lock_is_acquired_anew_if_its_shard_also_splits_during_the_grant(monkeypatch):
    grant, delays = lease.grant, [4]

    async def main():
        async with aegis.LocalCluster(1, seed=1, shards=aegis.Sharding("range", 1, replication_factor=1)) as cluster:
            db = cluster.client()

            async def grant_slowly(*arguments):
                is_granted = await grant(*arguments)
                if delays:
                    await asyncio.sleep(delays.pop())
                    await aegis.Cluster(cluster.client()).split(2, at="m")
                return is_granted

            monkeypatch.setattr(lease, "grant", grant_slowly)
            async with db.lock("job", ttl=2):
                assert await db.get("locks/{job}/holder/0") is not None

    run(main())
