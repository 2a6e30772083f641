"""Tests of client calls during shard merges: each guarantee that holds across a split holds across a merge."""

import asyncio
import gc
from collections import defaultdict
from itertools import pairwise
from random import Random

import pytest

from aegis_replication._base import clock
from aegis_replication._client.coordination.lease_requests import grant, revoke_everywhere
from aegis_replication._core.coordination import feed
from aegis_replication._core.coordination.cursors import decode_cursor
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import MergeShard
from aegis_replication._core.transactions.commands import Commit
from aegis_replication.errors import Compacted, Conflict, LeaseLost, OutcomeUnknown, Settled
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.shard.map import ShardMap
from aegis_replication.state_machine.commands import DeleteRange, Increment
from aegis_replication.state_machine.coordination import Annul, LimitHistory, Revoke, TrackingStats
from aegis_replication.transaction import Read, TransactionCoordinator
from tests.support import served_group_lab

KEYS = [b"%c%d" % (letter, number) for letter in b"agmsy" for number in range(6)]


@pytest.fixture(autouse=True)
def _small_pages_and_virtual_time(monkeypatch):
    monkeypatch.setattr(feed, "KEYS_PER_REPLY_MAX", 2)
    monkeypatch.setattr(clock, "now_ms", lambda: asyncio.get_running_loop().time() * 1000)


def story(test):
    """Run `test(cluster, db)` with both strategies. `cluster.left` and `.right` are keys of two adjacent shards."""

    async def prepared(cluster, db):
        for key in (b"m", b"s") if cluster.sharding.strategy == "range" else ():
            cluster.split(key)
        cluster.split(KEYS[7])  # so that a merge doesn't go below the number of shards at the start
        shards = shards_of(cluster)
        keys = [[key for key in KEYS if cluster.shard_of(key) == shard.id] for shard in shards]
        cluster.left, cluster.right = next((a[0], b[0]) for a, b in pairwise(keys) if a and b)
        await test(cluster, db)

    @pytest.mark.parametrize("strategy", ["hash", pytest.param("range", marks=pytest.mark.long)])
    def run(strategy):
        served_group_lab.story(
            prepared, strategy=strategy, auto_rebalance=False, adaptive=False, format_highest=FORMAT_HIGHEST
        )()

    return run


def shards_of(cluster):
    return ShardMap(cluster.sharding.strategy, cluster.catalog.shards).shards


def merge(cluster, key, into):
    """Merge the shard of `key` into that of the key `into`."""
    merge_shards(cluster, cluster.shard_of(key), cluster.shard_of(into))


def merge_shards(cluster, donor, receiver):
    status, detail = cluster.manage(MergeShard(donor, receiver))
    assert status == wire.OK, detail
    cluster.until(lambda: donor not in cluster.catalog.placements)
    cluster.pass_time(300)


def reshard(cluster, random):
    """Split a random shard, and merge two random neighbours."""
    cluster.split(b"%c%d" % (random.choice(b"bhnt"), random.randrange(10**6)))
    shards = shards_of(cluster)
    first = random.randrange(len(shards) - 1)
    merge_shards(cluster, *random.sample([shard.id for shard in shards[first : first + 2]], 2))


async def begun(*calls):
    tasks = asyncio.gather(*calls, return_exceptions=True)
    await asyncio.sleep(0.1)
    return tasks


def reconnect(db):
    """End the client's connections, so that it sends its calls again."""
    for link in {call.link for call in db._exchange.calls.values()} - {None}:
        db._exchange._on_lost(link, "cut")


async def fill(db, value="0"):
    await asyncio.gather(*[db.put(key, value) for key in KEYS])


async def drain(changes):
    found = []
    while change := await changes.get(timeout=1.0):
        found.append(change)
    return found


async def limit_history(db, rows_max):
    topology = await db._topology("limit")
    await topology.each(lambda shard: topology.write(shard, LimitHistory(rows_max)))


def neighbour_of(cluster, key):
    """Return another key of the same shard."""
    return next(other for n in range(999) if cluster.shard_of(other := key + b"/%d" % n) == cluster.shard_of(key))


def by_key(changes):
    values = defaultdict(list)
    for change in changes:
        values[change.key].append(int(change.value))
    return values


# --- writes ---


@pytest.mark.long
@story
async def test_retry_is_applied_once_after_several_merges_and_splits(cluster, db):
    await db.increment(cluster.right)
    cluster.mutes = (Increment,)
    calls = await begun(db.increment(cluster.right))
    cluster.mutes, random = (), Random(1)

    merge(cluster, cluster.right, cluster.left)
    for _ in range(4):
        reshard(cluster, random)
    reconnect(db)

    assert await calls == [2]
    assert (await db.get(cluster.right)).value == b"2"


@pytest.mark.long
@story
async def test_settle_asks_the_heir(cluster, db):
    await db.increment(cluster.right)
    cluster.mutes = (Increment,)
    applied = await begun(db.increment(cluster.right, timeout=0.3))
    cluster.delays = (Increment,)
    lost = await begun(db.increment(cluster.right, timeout=0.3))

    merge(cluster, cluster.right, cluster.left)
    errors = [*await applied, *await lost]

    assert [await error.settle() for error in errors] == [Settled(True, 2), Settled(False)]


@pytest.mark.long
@story
async def test_outcome_is_unknown_once_the_heir_is_forgotten(cluster, db):
    await db.increment(cluster.right)
    cluster.mutes = (Increment,)
    calls = await begun(db.increment(cluster.right))
    cluster.mutes = ()
    merge(cluster, cluster.right, cluster.left)

    await db.shard_map()
    db._dispatcher.routes._heirs, db._dispatcher.routes.refresh = {}, lambda age: None
    reconnect(db)

    [error] = await calls
    assert isinstance(error, OutcomeUnknown)
    assert "merged too long ago" in str(error)


@pytest.mark.long
@story
async def test_calls_of_a_client_that_slept_through_merges_succeed(cluster, db):
    await fill(db)
    others = [cluster.client() for _ in range(6)]
    await asyncio.gather(*[each.shard_map() for each in others])
    merge(cluster, cluster.left, cluster.right)
    reshard(cluster, Random(2))

    assert await others[0].increment(cluster.left, consistency="all") == 1
    assert (await others[1].get(cluster.left, consistency="one")).value == b"1"
    assert await others[2].count() == len(KEYS)
    assert [item.key async for item in others[3].scan(page_size=4)] == KEYS
    assert await others[4].batch().increment(cluster.left).increment(KEYS[-1]).commit()
    assert await others[5].delete_range(start="a", limit=20) == 20
    assert await db.delete_range(start="a") == len(KEYS) - 20


@story
async def test_retry_of_delete_range_spares_the_part_that_is_done(cluster, db):
    await fill(db)
    donor = cluster.shard_of(cluster.right)
    cluster.delays = (DeleteRange,)
    calls = await begun(db.delete_range(start="a"))
    for connection, request in cluster.delayed:
        cluster.delays = ()
        if request.group != donor:
            cluster.on_request(connection, request)
    await cluster.client().put(cluster.left, "written after its deletion")

    merge(cluster, cluster.right, cluster.left)
    reconnect(db)

    assert await calls == [len(KEYS)]
    assert [item.key async for item in db.scan()] == [cluster.left]


# --- transactions ---


@pytest.mark.long
@story
async def test_commit_whose_primary_merges_away_is_applied_once(cluster, db):
    primary, other = sorted((cluster.left, cluster.right), key=cluster.shard_of, reverse=True)
    cluster.mutes = (Commit,)
    calls = await begun(db.batch().increment(primary).increment(other).commit(timeout=60))
    cluster.mutes = ()

    merge(cluster, primary, other)
    reconnect(db)

    [result] = await calls
    assert result.results == (1, 1)
    assert [item.value for item in await db.get_many([primary, other])] == [b"1", b"1"]


@pytest.mark.long
@story
async def test_commit_that_never_reached_its_merged_primary_is_repeated(cluster, db):
    primary, other = sorted((cluster.left, cluster.right), key=cluster.shard_of, reverse=True)
    cluster.delays = (Commit,)
    calls = await begun(db.batch().increment(primary).increment(other).commit(timeout=60))
    cluster.delays = ()

    merge(cluster, primary, other)
    reconnect(db)

    [result] = await calls
    assert result.results == (1, 1)
    assert not (await db._dispatcher.key_router.unsettled(None, 5.0)).transactions


@pytest.mark.long
@story
async def test_merge_since_a_range_read_is_a_conflict(cluster, db):
    await fill(db)

    async def run():
        async with db.transaction() as tx:
            await tx.list(start=cluster.right, end=cluster.right + b"\0")
            merge(cluster, cluster.right, cluster.left)
            await tx.put("x", "1")

    with pytest.raises(Conflict, match="split or merged"):
        await run()


@pytest.mark.long
@story
async def test_id_of_a_merged_shard_still_names_its_keys(cluster, db):
    shard = await db.shard_of(cluster.right)
    merge(cluster, cluster.right, cluster.left)
    await db.shard_map()

    tx = await TransactionCoordinator(db).begin()

    assert await tx.execute_on_shard(shard, Read(cluster.right)) is None


@pytest.mark.long
@story
async def test_snapshot_survives_merges_and_splits(cluster, db):
    await fill(db)
    other, random = cluster.client(), Random(3)

    async with db.snapshot() as view:
        for value in "123":
            await fill(other, value)
            await other.delete(cluster.right)
            await other.put(cluster.right + b"new" + value.encode(), value)
            reshard(cluster, random)

            assert [(item.key, item.value) async for item in view.scan(page_size=7)] == [(key, b"0") for key in KEYS]
            assert [item.key async for item in view.scan(reverse=True)] == KEYS[::-1]
            assert {item.value for item in await view.get_many(KEYS)} == {b"0"}
            assert await view.count() == len(KEYS)


@pytest.mark.long
@story
async def test_snapshot_of_unchanged_keys_survives_merges_that_follow_trimming(cluster, db):
    await fill(db)
    await limit_history(db, 5)
    key, busy = cluster.right, neighbour_of(cluster, cluster.right)

    async with db.snapshot(start=key, end=key + b"\0") as quiet, db.snapshot() as everything:
        for _ in range(12):
            await db.increment(busy)
        merge(cluster, cluster.right, cluster.left)
        await db.put(key, "new")

        assert [item.value async for item in quiet.scan()] == [b"0"]
        assert {item.value for item in await everything.get_many(KEYS)} == {b"0"}
        assert await everything.count(end=key + b"\0") == KEYS.index(key) + 1
        with pytest.raises(Compacted, match="older than the change history"):
            await everything.get(busy)


@pytest.mark.long
@story
async def test_lagging_watch_and_snapshot_survive_a_merge_of_two_full_histories(cluster, db):
    await db.batch().put(cluster.left, "0").put(cluster.right, "0").commit()
    await limit_history(db, 6)

    async with db.snapshot() as view:
        async with db.watch() as changes:
            cursor = changes.cursor
        for _ in range(6):
            await asyncio.gather(db.increment(cluster.left), db.increment(cluster.right))
        merge(cluster, cluster.right, cluster.left)
        for _ in range(6):
            await db.increment(cluster.left)

        assert [item.value async for item in view.scan()] == [b"0", b"0"]
    async with db.watch(since=cursor) as changes:
        assert by_key(await drain(changes)) == {cluster.left: [*range(1, 13)], cluster.right: [*range(1, 7)]}


# --- watches ---


@pytest.mark.long
@story
async def test_watch_gets_only_the_undelivered_changes_of_both_sides(cluster, db):
    async with db.watch() as changes:
        await fill(db)
        seen = await drain(changes)
        cursor = changes.cursor
    await fill(db, "1")
    merge(cluster, cluster.right, cluster.left)
    await fill(db, "2")

    async with db.watch(since=cursor) as changes:
        assert by_key(seen + await drain(changes)) == {key: [0, 1, 2] for key in KEYS}


@pytest.mark.long
@story
async def test_open_watch_continues_in_the_history_of_the_merged_shard(cluster, db):
    async with db.watch() as changes:
        await fill(db)
        merge(cluster, cluster.right, cluster.left)
        await fill(db, "1")

        assert by_key(await drain(changes)) == {key: [0, 1] for key in KEYS}


@pytest.mark.long
@story
async def test_watch_and_its_cursors_miss_and_repeat_nothing(cluster, db):
    other, random, seen = cluster.client(), Random(4), []
    await fill(other)

    async with db.watch(initial=True) as changes, cluster.client().mirror("") as mirror:
        for value in range(1, 6):
            seen += [await changes.get() for _ in range(random.randrange(20, 31))]
            reshard(cluster, random)
            await fill(other, str(value))
        seen += await drain(changes)
        assert dict(mirror) == dict.fromkeys(KEYS, b"5")
        assert len(decode_cursor(changes.cursor)[1]) == len(shards_of(cluster))

    assert by_key(seen) == {key: [*range(6)] for key in KEYS}
    for position in range(0, len(seen), 23):
        async with db.watch(since=seen[position].cursor) as rest:
            assert by_key(seen[: position + 1] + await drain(rest)) == by_key(seen), position


@pytest.mark.long
@story
async def test_watch_is_synced_with_the_last_initial_key_of_merged_shards(cluster, db):
    await fill(db)
    async with db.watch(initial=True) as changes:
        first = [await changes.get() for _ in range(3)]
    await fill(db, "1")
    merge(cluster, cluster.left, cluster.right)

    async with db.watch(since=first[-1].cursor) as changes:
        while not changes.is_synced:
            first.append(await changes.get(timeout=5.0))

    assert by_key(first) == {key: [0] for key in KEYS}


@pytest.mark.long
@story
async def test_cursor_below_the_floor_of_the_donor_raises_compacted(cluster, db):
    async with db.watch() as everything, db.watch(cluster.left) as unaffected:
        await limit_history(db, 10)
    await db.put(cluster.left, "1")
    for _ in range(11):
        await db.increment(cluster.right)

    merge(cluster, cluster.right, cluster.left)

    with pytest.raises(Compacted, match="merged"):
        await db.watch(since=everything.cursor).get()
    async with db.watch(since=unaffected.cursor) as changes:
        assert by_key(await drain(changes)) == {cluster.left: [1]}


@pytest.mark.long
@story
async def test_watch_outlasts_merges_that_drop_only_changes_of_other_keys(cluster, db):
    cluster.split(KEYS[20])  # leaves room for a second merge
    busy = neighbour_of(cluster, cluster.right)
    async with db.watch(cluster.right) as quiet, db.watch(busy) as behind:
        await limit_history(db, 10)

    for _ in range(2):
        for _ in range(20):
            await db.increment(busy)
        ids = [shard.id for shard in shards_of(cluster)]
        index = ids.index(cluster.shard_of(busy))
        merge_shards(cluster, ids[index], ids[index - 1 if index else 1])
    await db.put(cluster.right, "1")

    async with db.watch(since=quiet.cursor) as changes:
        assert by_key(await drain(changes)) == {cluster.right: [1]}
    with pytest.raises(Compacted):
        await db.watch(since=behind.cursor).get()


# --- leases, locks and queues ---


@pytest.mark.long
@story
async def test_lease_keeps_its_keys_across_merges_and_splits(cluster, db):
    random = Random(5)

    async with db.lease(ttl=30) as lease:
        await db.put(cluster.left, "1", lease=lease)
        await db.put(cluster.right, "1", lease=lease)
        merge(cluster, cluster.right, cluster.left)
        reshard(cluster, random)
        await asyncio.gather(*[db.put(key, "1", lease=lease) for key in KEYS])
        reshard(cluster, random)
        await asyncio.sleep(40)
        assert await db.count() == len(KEYS)

    assert await db.count() == 0


@pytest.mark.long
@story
async def test_grant_in_a_merged_shard_does_not_hide_a_revocation(cluster, db):
    async def run():
        async with db.lease(ttl=300) as lease:
            await db.put(cluster.left, "1", lease=lease)
            topology = await db._topology("revoke")
            await topology.each(lambda shard: topology.write(shard, Revoke(lease.id)))
            merge(cluster, cluster.right, cluster.left)
            await db.shard_map()
            await db.put(cluster.right, "1", lease=lease)

    with pytest.raises(LeaseLost, match="revoked"):
        await run()


@pytest.mark.long
@story
async def test_lease_ends_with_its_block_in_the_shards_that_inherited_it(cluster, db):
    async with db.lease(ttl=9) as lease:
        await db.put(cluster.left, "1", lease=lease)
        merge(cluster, cluster.right, cluster.left)
        await asyncio.sleep(4)
        await db.put(cluster.right, "1", lease=lease)
        cluster.split(cluster.right)
        await asyncio.sleep(4)

    assert await db.count() == 0


@pytest.mark.long
@story
async def test_merge_completes_a_revocation_that_reached_one_shard(cluster, db):
    keys_after_merge = []

    async def hold():
        async with db.lease(ttl=30) as lease:
            await db.batch().put(cluster.left, "1", lease=lease).put(cluster.right, "1", lease=lease).commit()
            topology = await db._topology("revoke")
            await topology.write(topology.layout.map.shard_for_key(cluster.left), Annul(lease.id))
            merge(cluster, cluster.right, cluster.left)
            keys_after_merge.append(await cluster.client().count())
            await asyncio.sleep(30)

    with pytest.raises(LeaseLost, match="revoked"):
        await hold()
    assert keys_after_merge == [0]


@pytest.mark.long
@story
async def test_revocation_ends_a_lease_in_all_shards(cluster, db):
    topology = await db._topology("revoke")
    await topology.each(lambda shard: grant(topology, shard, 7, 60_000))
    await asyncio.gather(*[db.put(key, "1", lease=7) for key in KEYS])

    assert [await revoke_everywhere(topology, 7) for _ in range(2)] == [True, False]

    assert await db.count() == 0
    reports = await topology.each(lambda shard: topology.ask(shard, TrackingStats()))
    assert {report.leases for report in reports.values()} == {0}


@pytest.mark.long
@story
async def test_merge_does_not_hide_a_revocation_from_a_holder_that_has_since_used_another_shard(cluster, db):
    async def hold():
        async with db.lease(ttl=30) as lease:
            await db.put(cluster.left, "1", lease=lease)
            await revoke_everywhere(await db._topology("revoke"), lease.id)
            await db.put(cluster.right, "1", lease=lease)
            merge(cluster, cluster.right, cluster.left)
            await asyncio.sleep(30)

    with pytest.raises(LeaseLost, match="revoked"):
        await hold()


@pytest.mark.long
@story
async def test_lock_passes_to_its_waiter_with_a_higher_token_after_merges(cluster, db):
    async def acquire():
        async with cluster.client().lock("a", ttl=60) as held:
            return held.token

    async with db.lock("a", ttl=60) as held:
        waiter = await begun(acquire())
        shards = [shard.id for shard in shards_of(cluster)]
        position = shards.index(cluster.shard_of(held.key))
        merge_shards(cluster, shards[position], shards[position - 1 if position else 1])
        await asyncio.sleep(1)
        assert held.is_valid
        assert not waiter.done()

    [token] = await waiter
    assert token > held.token


@pytest.mark.long
@story
async def test_queue_keeps_its_claims_and_waiters_across_a_merge(cluster, db):
    queue = db.queue("jobs", bytes)
    await queue.put(b"first")
    job = await queue.get()
    waiter = await begun(cluster.client().queue("jobs", bytes).get(timeout=60))
    shards = [shard.id for shard in shards_of(cluster)]
    position = shards.index(cluster.shard_of(queue._keys.jobs))

    merge_shards(cluster, shards[position], shards[position - 1 if position else 1])
    await job.ack()
    await queue.put(b"second")

    assert [each.value for each in await waiter] == [b"second"]


@pytest.mark.long
@story
async def test_client_forgets_the_groups_of_merged_shards(cluster, db):
    random, counts = Random(6), []
    for _ in range(5):
        reshard(cluster, random)
        await db.count()
        await fill(db)
        await asyncio.sleep(2)
        gc.collect()
        counts.append(len(db._exchange.senders))

    assert max(counts) <= len(shards_of(cluster)) + 3  # the routes, the catalog, and the group before shards
