"""Tests of client calls during shard splits: each takes effect once, and reads miss no key."""

import asyncio
from functools import partial

import pytest

from aegis_replication._core.protocol.management import SplitShard
from aegis_replication._core.transactions.commands import Commit
from aegis_replication.cluster import Cluster
from aegis_replication.errors import ChangeRefused, InvalidArgument, InvalidCommand, Settled, Unavailable
from aegis_replication.state_machine.commands import Batch, DeleteRange, Increment
from aegis_replication.transaction import DistributedTransaction, Read, Write
from tests.support import served_group_lab

story = partial(served_group_lab.story, strategy="range", auto_rebalance=False)

LETTERS = [bytes([letter]) for letter in b"acegikmoqsuwy"]


def add(db, *keys, **options):
    batch = db.batch()
    for key in keys:
        batch.increment(key)
    return batch.commit(**options)


async def begun(*calls):
    tasks = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(0.1)
    return tasks


async def held(db):
    return {item.key.decode(): int(item.value) async for item in db.scan()}


def reconnect(db):
    """End the client's connections, so that it sends its calls again."""
    for link in {call.link for call in db._exchange.calls.values()} - {None}:
        db._exchange._on_lost(link, "cut")


@pytest.mark.long
@story
async def test_a_retry_across_a_split_is_applied_once(cluster, db):
    await add(db, "k", "n")
    cluster.mutes = (Increment, Batch, DeleteRange)
    calls = await begun(db.increment("z"), add(db, "a", "y"), db.delete_range(start="k", end="o"))
    cluster.mutes = ()

    cluster.split(b"m")
    cluster.split(b"x")
    await cluster.client().put("n", "7")
    reconnect(db)

    total, batch, removed = await calls
    assert (total, batch.results, removed) == (1, (1, 1), 2)
    assert await held(db) == {"a": 1, "n": 7, "y": 1, "z": 1}


@pytest.mark.long
@story
async def test_write_delayed_past_split_is_rerouted_and_applied_once(cluster, db):
    await add(db, "k", "n", "o")
    cluster.delays = (Increment, Batch, DeleteRange)
    calls = await begun(db.increment("z"), add(db, "a", "y"), db.delete_range(start="k", end="p", limit=2))
    cluster.delays = ()

    cluster.split(b"m")
    cluster.split(b"x")
    reconnect(db)
    total, batch, removed = await calls
    cluster.deliver()

    assert (total, batch.results, removed) == (1, (1, 1), 2)
    assert await held(db) == {"a": 1, "o": 1, "y": 1, "z": 1}


@pytest.mark.long
@story
async def test_an_unknown_outcome_is_settled_across_a_split(cluster, db):
    await add(db, "y")
    cluster.mutes, cluster.delays = (Increment,), (DeleteRange, Batch)  # a Batch closes each sequence
    errors = await (await begun(db.increment("z", timeout=0.2), db.delete_range(prefix="y", timeout=0.2)))

    cluster.split(b"m")
    cluster.deliver()

    assert [await error.settle() for error in errors] == [Settled(True, 1), Settled(False)]
    assert await held(db) == {"y": 1, "z": 1}


@pytest.mark.long
@story
async def test_commit_applies_once_when_deciding_shard_splits(cluster, db):
    cluster.split(b"m")
    for lost, key, at in (("mutes", "z", b"y"), ("delays", "x", b"w")):
        await db.shard_map()
        setattr(cluster, lost, (Commit,))
        call = await begun(add(db, "a", key))
        setattr(cluster, lost, ())

        cluster.split(at)
        reconnect(db)

        assert (await call)[0].succeeded
    cluster.deliver()
    assert await held(db) == {"a": 2, "x": 1, "z": 1}


@pytest.mark.long
@story
async def test_a_split_waits_for_prepared_transactions(cluster, db):
    cluster.split(b"m")
    await add(db, "a", "x")
    await asyncio.sleep(0.3)
    cluster.delays = (Commit,)
    cluster.drops = lambda source, target, group, message: group == 2 and source != "n1"
    first = asyncio.gather(add(db, "k", "z"))
    await asyncio.sleep(0.02)
    assert cluster.replica(2).raft.log.uncommitted_bytes  # the Prepare, which the split's proposer doesn't see yet

    cluster.manage(SplitShard(2, 2, b"g"))
    cluster.until(lambda: cluster.replica(2).commands.held_until > cluster.replica(2).applied)
    cluster.heal()
    await asyncio.sleep(0.2)
    second = await begun(add(db, "b", "h", "y"))

    assert (cluster.replica(2).state.generation, len(cluster.replica(2).state.intents.prepared)) == (2, 1)
    cluster.deliver()
    assert [each.succeeded for each in await first + await second] == [True, True]
    assert (await held(db), cluster.catalog.splits) == (dict.fromkeys("abhkxyz", 1), 2)


@pytest.mark.long
@story
async def test_split_blocked_by_lock_does_not_block_other_transactions(cluster, db):
    cluster.split(b"m")
    cluster.split(b"x")
    cluster.delays = (Commit,)
    stuck = await begun(add(db, "a", "z"))
    cluster.delays, cluster.drops = (), lambda source, target, group, message: group == 4

    cluster.manage(SplitShard(2, 2, b"g"))
    cluster.pass_time(100)

    assert await add(db, "b", "n")
    assert cluster.overview.splitting == (2,)
    stuck.cancel()
    await asyncio.gather(stuck, return_exceptions=True)


@pytest.mark.long
@story
async def test_a_transaction_that_read_before_a_split_commits_after_it(cluster, db):
    await add(db, "a", "z")

    async with db.transaction() as tx:
        await tx.increment("a")
        await tx.increment("z")
        cluster.split(b"m")

    assert await held(db) == {"a": 2, "z": 2}


@pytest.mark.long
@story
async def test_transaction_can_use_shard_id_looked_up_before_split(cluster, db):
    tx = DistributedTransaction(db, db.transaction())
    shard = await db.shard_of("z")
    cluster.split(b"m")

    await tx.execute_on_shard(shard, Read("z"))
    await tx.execute_on_shard(shard, Write("z", "1"))

    with pytest.raises(InvalidArgument, match="is in shard 2, not 3"):
        await tx.execute_on_shard(3, Read("a"))
    await tx.commit()
    assert await held(db) == {"z": 1}


@pytest.mark.long
@story
async def test_clients_with_stale_shard_map_miss_no_key(cluster, db):
    await add(db, *LETTERS)
    cluster.split(b"d")
    old = [cluster.client() for _ in range(6)]
    for client in old:
        await client.shard_map()
        await client.get("a")
    scanned = []

    async for item in db.scan(limit=3):
        scanned.append(item.key)
        if item.key in b"gq":
            cluster.split(item.key + b"x")

    assert scanned == [item.key for item in (await old[0].list()).items] == LETTERS
    assert [item.key for item in await old[1].get_many(LETTERS)] == LETTERS
    assert (await old[2].get("y", consistency="one")).value == b"1"
    assert not (await old[3].unsettled_transactions()).silent_shards
    assert await old[4].count() == await old[5].delete_range(start="") == len(LETTERS)


@pytest.mark.long
@story
async def test_a_range_is_read_only_from_the_shards_that_hold_it(cluster, db):
    await add(db, *LETTERS)
    cluster.split(b"h")
    cluster.split(b"p")
    await db.shard_map()

    cluster.drops = lambda source, target, group, message: group in (2, 4)

    assert await db.count(start="h", end="p") == 4
    assert [item.key for item in (await db.list(start="h", limit=2)).items] == [b"i", b"k"]


@story
async def test_write_with_consistency_all_completes_across_split(cluster, db):
    await add(db, "a")
    cluster.cut("n3", 2)
    call = await begun(db.increment("z", consistency="all"))

    cluster.split(b"m")
    cluster.heal()

    assert await call == [1]
    assert await held(db) == {"a": 1, "z": 1}


@pytest.mark.long
@story
async def test_error_names_split_missing_from_catalog(cluster, db):
    await add(db, "a")
    cluster.drops = lambda source, target, group, message: group == 2
    cluster.manage(SplitShard(2, 1, b"m"))
    cluster.pass_time(50)
    cluster.drops = lambda source, target, group, message: group == 0

    with pytest.raises(Unavailable, match="shard 2 has split or merged, and the catalog"):
        await db.increment("z", timeout=1.0)

    cluster.heal()
    assert await db.increment("z") == 1


@pytest.mark.long
@story
async def test_manual_split_uses_midpoint_and_rejects_invalid_points(cluster, db):
    with pytest.raises(ChangeRefused, match="shard 2 has no midpoint"):
        await Cluster(db).split(2)
    await add(db, *LETTERS)

    await Cluster(db).split(2, at="b", dry_run=True)
    overview = await Cluster(db).split(2)

    assert [(row.start, row.keys) for row in overview.shards] == [(b"", 6), (b"m", 7)]
    with pytest.raises(InvalidCommand, match="outside the range"):
        await Cluster(db).split(2, at="z")
