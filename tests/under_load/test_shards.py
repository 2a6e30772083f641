"""Shards merge and move, and backups end, beside a writer that never pauses."""

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from tests.support.busy_writer import ascending_keys, busy_writer
from tests.support.virtual_time import run

ONE_RANGE = aegis.Sharding("range", 1, replication_factor=1, auto_rebalance=False)


@pytest.mark.parametrize(("prefix", "batch_keys"), [(b"a", 200), (b"z", 2500)], ids=["receiver", "donor"])
def test_shards_merge_while_one_takes_ascending_keys(prefix, batch_keys, store):
    async def main():
        async with aegis.LocalCluster(1, shards=ONE_RANGE, **store) as cluster:
            operator = Cluster(db := cluster.client())
            await operator.split(await db.shard_of("m"), at="m")
            donor, write = await db.shard_of("z"), ascending_keys(db, batch_keys, prefix=prefix)

            async with busy_writer(write, writes_max=40, write_ms=0, iteration_ms=20) as writer:
                await operator.merge(donor)

            assert await db.count() == batch_keys * writer.writes

    run(main())


def test_shard_moves_with_its_leadership(store):
    async def main():
        async with aegis.LocalCluster(2, shards=ONE_RANGE, **store) as cluster:
            operator = Cluster(db := cluster.client())
            (shard,) = (await operator.shards()).shards
            (target,) = cluster.nodes.keys() - shard.voters
            write = ascending_keys(db, 8, bytes(8192))

            async with busy_writer(write, writes_max=500, write_ms=0, iteration_ms=5) as writer:
                await operator.move(shard.id, shard.voters[0], target)

            assert cluster.nodes[target].replica(shard.id).raft.is_leader
            assert await db.count() == 8 * writer.writes

    run(main())


def test_running_cluster_gains_shards(store):
    async def main():
        async with aegis.LocalCluster(1, **store) as cluster:
            write = ascending_keys(db := cluster.client(), 100)

            async with busy_writer(write, writes_max=500, write_ms=0, iteration_ms=20) as writer:
                await Cluster(db).enable_shards(2)

            assert await db.count() == 100 * writer.writes

    run(main())


@pytest.mark.parametrize("shards", [None, 2])
def test_backup_ends_beside_ascending_keys(shards, store, tmp_path):
    async def main():
        async with aegis.LocalCluster(1, shards=shards, **store) as cluster:
            write = ascending_keys(db := cluster.client(), 10, bytes(8192))

            async with busy_writer(write, writes_max=300, write_ms=0, iteration_ms=2) as writer:
                acknowledged = writer.writes
                await db.backup(tmp_path / "backup")

            assert (tmp_path / "backup").stat().st_size > acknowledged * 10 * 8192

    run(main())
