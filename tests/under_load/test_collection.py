"""Commit records, the garbage of CRDT objects and the disk store's remains are collected beside a busy writer."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.crdt import ORSet, Text
from tests.support.busy_writer import ascending_keys, busy_writer
from tests.support.virtual_time import run

on_disk = pytest.mark.parametrize("store", ["disk"], indirect=True)


def test_commit_records_are_forgotten_as_fast_as_transactions_commit():
    async def main():
        async with aegis.LocalCluster(1, seed=1, shards=2) as cluster:
            write = ascending_keys(db := cluster.client(), 16)
            intents = [cluster.nodes["n1"].replica(shard.id).state.intents for shard in await db.shard_map()]

            async with busy_writer(write, writes_max=400, callers=8, write_ms=0, iteration_ms=5) as writer:
                peak = await writer.peak(lambda: sum(len(each.records) for each in intents), writes=300)

            assert 0 < peak <= 100

    run(main())


def test_tombstones_of_objects_are_purged_as_fast_as_objects_are_deleted():
    async def main():
        async with aegis.LocalCluster(2, seed=1) as cluster:
            db = cluster.client()
            stores = [node.groups.open_objects().store for node in cluster.nodes.values()]

            async def write(number):
                members = db.crdt(f"set {number}", ORSet)
                await members.add("ada")
                await members.delete_object()

            async with busy_writer(write, writes_max=300, write_ms=0, iteration_ms=15) as writer:
                assert await writer.peak(lambda: max(len(each.objects) for each in stores), writes=200) < 100

    run(main())


def test_garbage_is_removed_from_an_object_that_keeps_changing():
    async def main():
        async with aegis.LocalCluster(1, seed=1) as cluster:
            text = cluster.client().crdt("text", Text)
            objects = cluster.nodes["n1"].groups.open_objects().store.objects

            async def write(number):
                await text.insert(0, "x")
                await text.delete(0, 1)

            async with busy_writer(write, writes_max=400, callers=2, write_ms=0, iteration_ms=100) as writer:
                (stored,) = objects.values()
                sizes = []
                await writer.until(lambda: sizes.append(stored.likely_bytes) or sizes[-1] < max(sizes) / 2)
                assert stored.lifecycle.fence

    run(main())


@on_disk
def test_undo_records_of_deleted_rows_are_released(store):
    async def main():
        async with aegis.LocalCluster(1, **store) as cluster:
            db, disk = cluster.client(), cluster.nodes["n1"].replica().store

            async def write(number):
                await ascending_keys(db, 4, bytes(64 * 1024))(number)
                await db.delete_range(start=b"k", end=b"k%09d" % max(4 * (number - 8), 1))

            async with busy_writer(write, writes_max=600, write_ms=0, iteration_ms=2) as writer:
                await writer.until(lambda: any(header.first_undo for header in disk._table_space.headers.values()))
                assert disk.deleted_bytes < writer.writes * 4 * 64 * 1024 // 2

    run(main())


@on_disk
def test_tables_of_a_split_shard_are_deleted(store):
    async def main():
        shards = aegis.Sharding("hash", 1, replication_factor=1)
        async with aegis.LocalCluster(1, shards=shards, **store) as cluster:
            db = cluster.client()
            await ascending_keys(db, 100, prefix=b"a")(0)
            await asyncio.sleep(0.1)  # until the store has written its buffer
            space = cluster.nodes["n1"].replica(shard := await db.shard_of("a")).store._table_space
            tables = set(space.headers)
            assert tables

            async with busy_writer(
                lambda n: db.put(f"k{n}", bytes(1024)), writes_max=600, write_ms=0, iteration_ms=20
            ) as writer:
                await Cluster(db).split(shard)
                await writer.until(lambda: tables - space.headers.keys())

    run(main())
