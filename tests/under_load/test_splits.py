"""Shards of keys are sized, split and copied beside a writer that never pauses."""

import asyncio
from collections import defaultdict

import pytest

import aegis_replication as aegis
from aegis_replication._core.keys.shards.splitter import KeySplitter
from aegis_replication._core.sharding.sizing import Sizing
from aegis_replication.cluster import Cluster
from aegis_replication.state_machine.commands import Put
from tests.support.busy_writer import ascending_keys, busy_writer
from tests.support.virtual_time import run

MIB = 1 << 20
LIMIT = aegis.Sharding().split_bytes


def loader(db, rows, row_bytes, *, factor=1):
    """Return a write of new keys that stays within each shard. A `factor` scatters the keys."""

    async def write(number):
        shards, parts = await db.shard_map(), defaultdict(list)
        for position in range(number * rows, (number + 1) * rows):
            key = b"%010d" % (position * factor % 10**10)
            parts[shards.shard_for_key(key).id].append(Put(key, bytes(row_bytes - len(key))))
        for part in parts.values():
            await db.write_batch(part)

    return write


def shards_of(cluster):
    return [replica for group, replica in cluster.nodes["n1"].groups.replicas.items() if group]


async def largest_shard(store, strategy, *, limit, rows, row_bytes, factor=1, shards=3):
    """Return the highest ratio of a shard's size to the limit during a load that goes on until there are `shards`."""
    sharding, sizes = aegis.Sharding(strategy, 1, replication_factor=1, split_bytes=limit), []
    async with aegis.LocalCluster(1, shards=sharding, **store) as cluster:
        write = loader(db := cluster.client(timeout=60), rows, row_bytes, factor=factor)

        def has_split():
            sizes.extend(replica.state.data_bytes for replica in shards_of(cluster))
            return len(shards_of(cluster)) >= shards

        writes_max = 2 * shards * limit // (rows * row_bytes)
        async with busy_writer(write, writes_max=writes_max, callers=2, write_ms=0, iteration_ms=2) as writer:
            await writer.until(has_split)

        assert await db.count() == rows * writer.writes
    return max(sizes) / limit


@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_shard_splits_before_it_has_twice_its_limit(store, strategy):
    assert run(largest_shard(store, strategy, limit=8 * MIB, rows=32, row_bytes=4096, shards=2)) < 2


@pytest.mark.long
@pytest.mark.parametrize("factor", [1, 6_180_339_887], ids=["ascending", "random"])
@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_shards_stay_below_twice_the_default_limit(store, strategy, factor):
    assert run(largest_shard(store, strategy, limit=LIMIT, rows=256, row_bytes=4096, factor=factor)) < 2


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_small_rows_do_not_outrun_a_split(store, strategy):
    assert run(largest_shard(store, strategy, limit=16 * MIB, rows=2500, row_bytes=100, shards=2)) < 2


@pytest.mark.long
def test_small_rows_outrun_a_split_if_writes_do_not_wait_for_it(monkeypatch):
    monkeypatch.setattr(KeySplitter, "pay_step", lambda splitter, catalog: False)

    assert run(largest_shard({"seed": 1}, "hash", limit=8 * MIB, rows=2500, row_bytes=100, shards=2)) > 2.5


def test_write_waits_for_a_split_only_once_and_for_a_limited_time(monkeypatch):
    monkeypatch.setattr(Sizing, "advance", lambda sizing: None)  # as if the shard had endless tiny rows

    async def main():
        sharding, now = (
            aegis.Sharding("hash", 1, replication_factor=1, split_bytes=MIB),
            asyncio.get_running_loop().time,
        )
        async with aegis.LocalCluster(1, shards=sharding, seed=1) as cluster:
            write, waits = loader(db := cluster.client(), 1, MIB), []
            async with busy_writer(write, writes_max=200, callers=16, write_ms=0, iteration_ms=20):
                for _ in range(4):
                    began = now()
                    await db.put("small", "")
                    waits.append(now() - began)
        return max(waits)

    assert 0.5 < run(main()) < 1.5


def test_shortest_lease_outlasts_the_waits_for_a_split(monkeypatch):
    monkeypatch.setattr(Sizing, "advance", lambda sizing: None)

    async def main():
        sharding = aegis.Sharding("hash", 1, replication_factor=1, split_bytes=MIB)
        async with aegis.LocalCluster(1, shards=sharding, seed=1) as cluster:
            db, write = cluster.client(), loader(cluster.client(), 1, MIB // 4)
            async with db.lease(ttl=1) as lease, busy_writer(write, writes_max=400, write_ms=0, iteration_ms=20):
                await db.put("held", "yes", lease=lease)
                await asyncio.sleep(5)
                return (await db.get("held")).value

    assert run(main()) == b"yes"


class Counter(aegis.StateMachine):
    count: int = 0

    @aegis.command
    def add(self) -> None:
        self.count += 1


def test_overwrites_below_the_limit_do_not_wait_for_the_sizing_of_instances(monkeypatch):
    pay_step, waits = KeySplitter.pay_step, []
    monkeypatch.setattr(KeySplitter, "pay_step", lambda *arguments: waits.append(pay_step(*arguments)))

    async def main():
        sharding = aegis.Sharding("hash", 1, replication_factor=1, split_bytes=MIB)
        async with aegis.LocalCluster(1, shards=sharding, machines=[Counter], seed=1) as cluster:
            await (db := cluster.client()).machine(Counter).add()
            for number in range(3):
                await loader(db, 5000, 12)(number)
            for _ in range(6):
                await db.put("document", bytes(MIB // 2))

    run(main())

    assert set(waits) == {False}


def test_overwrites_below_the_limit_cause_no_sizing(store, monkeypatch):
    steps = []
    monkeypatch.setattr(Sizing, "advance", steps.append)

    async def main():
        sharding = aegis.Sharding("hash", 1, replication_factor=1, split_bytes=MIB)
        async with aegis.LocalCluster(1, shards=sharding, **store) as cluster:
            write = loader(cluster.client(), 100, 8192)
            for _ in range(10):
                await write(0)

    run(main())

    assert steps == []


@pytest.mark.long
def test_shard_that_cannot_be_divided_throttles_writes_for_one_sizing_only(store, monkeypatch):
    pay_step, throttled = KeySplitter.pay_step, set()

    def note_and_pay(splitter, catalog):
        if must_wait := pay_step(splitter, catalog):
            throttled.add(splitter._running)
        return must_wait

    monkeypatch.setattr(KeySplitter, "pay_step", note_and_pay)

    async def main():
        sharding = aegis.Sharding("hash", 1, replication_factor=1, split_bytes=2 * MIB)
        async with aegis.LocalCluster(1, shards=sharding, **store) as cluster:
            write = ascending_keys(cluster.client(), 3000, bytes(100), prefix=b"{tag}")
            async with busy_writer(write, writes_max=30, callers=2, write_ms=0, iteration_ms=2) as writer:
                await writer.until(lambda: writer.writes >= 24)

    run(main())

    assert len(throttled - {None}) == 1


@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_rows_of_a_split_are_copied_and_swept_beside_ascending_keys(strategy, tmp_path):
    async def main():
        sharding = aegis.Sharding(strategy, 1, replication_factor=1, split_bytes=0)
        async with aegis.LocalCluster(1, shards=sharding, store="disk", directory=tmp_path) as cluster:
            write = loader(db := cluster.client(), 256, 4096)
            await write(0)
            await Cluster(db).split(2)
            await db.delete(b"%010d" % 255)

            async with busy_writer(lambda number: write(1 + number), writes_max=40, write_ms=100) as writer:
                await writer.until(lambda: not any(replica.store.has_layers for replica in shards_of(cluster)))

            assert await db.count() == 256 * (1 + writer.writes) - 1

    run(main())
