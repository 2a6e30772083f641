"""A cluster on RocksDB against a dict: skipping runs of deleted keys never hides a key that exists."""

import asyncio
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from tests.support.waiting import HUNG_SECONDS

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("small_segments", "eager_gaps")]

KEYS = sorted(b"%02d" % number + suffix for number in range(60) for suffix in (b"", b"\0", b"\xff"))


async def change_a_run(db, model, random, value):
    """Apply one write to adjacent keys of the cluster and of the dict."""
    at, chance = random.randrange(len(KEYS)), random.random()
    run, batch = KEYS[at : at + random.randint(1, 40)], db.batch()
    if chance < 0.45:
        for key in run[:: random.choice([1, 3, 39])]:
            batch.put(key, value, ttl=random.choice([None, 3600]))
            model[key] = value
        await batch.commit()
        return
    if chance < 0.55:
        for key in run:
            batch.delete(key)
        with pytest.raises(aegis.NotAnInteger):
            await batch.put(run[0], value).increment(run[0]).commit()
        return
    for key in run:
        model.pop(key, None)
    if chance < 0.75:
        await db.delete_range(start=run[0], end=run[-1] + b"\0")
    elif chance < 0.95:
        model[kept := random.choice(run)] = value

        async def replace_run(tx):
            for key in run:
                await tx.delete(key)
            await tx.put(kept, value)

        await db.transact(replace_run)
    else:
        for key in run:
            batch.put(key, value, ttl=0.01)
        await batch.commit()
        async with asyncio.timeout(HUNG_SECONDS):
            while any(await db.get_many(run)):
                pass


@pytest.mark.parametrize("strategy", [None, "range", "hash"])
async def test_scans_equal_those_of_a_dict_across_deletions_splits_and_restarts(tmp_path, strategy):
    random, model, stopped = Random(0), {}, None
    shards = strategy and aegis.Sharding(strategy=strategy, shard_count=1)
    short_log = {"trailing_entries": 3, "snapshot_log_bytes": 65536}  # so a node that returns receives a snapshot
    async with aegis.LocalCluster(
        3, directory=tmp_path, store="disk", shards=shards, timeout=HUNG_SECONDS, **short_log
    ) as cluster:
        db = cluster.client()
        for step in range(200):
            await change_a_run(db, model, random, b"step %d " % step * 100)
            if step % 50 == 10:
                await cluster.kill(stopped := random.choice(["n1", "n2", "n3"]))
            elif step % 50 == 35:
                await cluster.start(stopped)
            elif step % 100 == 5 and strategy:
                await Cluster(db).split(2)

            for reverse in False, True:
                start, end = sorted(random.sample(KEYS, 2))
                rows = [row for row in sorted(model.items(), reverse=reverse) if start <= row[0] < end]
                scan = db.scan(start=start, end=end, reverse=reverse, limit=random.choice([5, 1000]), replica="any")
                assert [(item.key, item.value) async for item in scan] == rows, f"step {step}"
