"""Each call of an engine takes effect once, and each answer is exact, while its shard splits."""

import asyncio

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.classes import instances
from aegis_replication._client.rpc import router
from aegis_replication._client.rpc.calls import no_reply_error
from aegis_replication.cluster import shards as cluster_shards
from aegis_replication.shard.map import Shard
from aegis_replication.transaction import TransactionCoordinator, Write
from tests.support.split_clusters import (
    FILLED,
    FIRST,
    HIGH,
    LOW,
    MIDDLE,
    filled,
    merged,
    one_shard,
    pruning,
    split,
    with_map,
)
from tests.support.splitting import NAMES, Balance, Deposit, DurableLedger, Fill, Ledger, Migrate, Summarize
from tests.support.tally_clusters import until

LEVELS = [{}, {"consistency": "one"}, {"consistency": "all"}, {"replica": "any"}, {"max_staleness": 5}]


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(cluster_shards, "POLL_SECONDS", 0.01)


def count_parked(cluster, shard):
    return len(cluster.nodes["n1"].replica(shard).reads.parked.all)


async def transfer(db, source=LOW, target=HIGH):
    tx = await TransactionCoordinator(db).begin()
    await tx.execute(Deposit(source, -1), key=source)
    await tx.execute(Deposit(target), key=target)
    return tx


async def test_calls_with_an_old_map_follow_two_splits_at_every_level():
    async with filled() as (cluster, db):
        readers = [(await with_map(cluster), await with_map(cluster), level) for level in LEVELS]
        sessionless = await with_map(cluster)
        await split(cluster)
        await split(cluster, NAMES[15])

        assert [await each.call(Deposit(HIGH), key=HIGH) for each in (db, sessionless)] == [2, 3]
        for by_key, of_all, level in readers:
            assert await by_key.query(Balance(HIGH), key=HIGH, **level) == 3
            assert merged(await of_all.query_all(Summarize(), **level)) == FILLED | {HIGH: 3}


@pytest.mark.parametrize("is_bare", [False, True])
async def test_a_named_shard_that_has_split_fails_without_effect_and_reveals_its_parts(is_bare):
    async with filled() as (cluster, db):
        [whole] = await db.shard_map()
        shard = whole.id if is_bare else whole
        reader, committer = await with_map(cluster), await with_map(cluster)
        assert (await db.call(Migrate(), shard=shard)).version == 1
        tx, late = [await TransactionCoordinator(committer).begin() for _ in range(2)]
        await tx.execute(Deposit(HIGH), key=HIGH)
        await tx.execute_on_shard(shard, Migrate())
        waiter = asyncio.create_task(cluster.client().query(Summarize(2), shard=shard))
        await split(cluster)

        calls = [db.call(Migrate(), shard=shard), reader.query(Summarize(), shard=shard), tx.commit(), waiter]
        for call in (*calls, late.execute_on_shard(shard, Migrate())):
            with pytest.raises(aegis.InvalidArgument, match="split") as caught:
                await call
            assert isinstance(caught.value, aegis.OutdatedShard) != is_bare

        parts = [await db.query(Summarize(), shard=each) for each in (await db.shard_map()).shards_within(whole)]
        assert (merged(parts), [each.version for each in parts]) == (FILLED, [1, 1])


async def test_a_shard_from_a_newer_map_is_accepted():
    async with filled() as (cluster, db):
        other, tx = await with_map(cluster), await TransactionCoordinator(await with_map(cluster)).begin()
        await split(cluster)
        low, high = await cluster.client().shard_map()

        assert await db.call(Deposit(LOW), shard=low) == await other.call(Deposit(HIGH), shard=high) == 2
        await tx.execute_on_shard(high, Deposit(HIGH))
        assert await tx.commit() == [3]


async def test_a_call_keeps_the_generation_of_the_map_that_chose_its_shard(monkeypatch):
    async with filled() as (cluster, db):
        await split(cluster)
        newer, choose = await cluster.client().shard_map(), instances.own_shard

        def choose_while_a_map_arrives(*arguments):
            db._dispatcher.routes.map = newer
            assert db._dispatcher.key_router.layout.map is newer
            return choose(*arguments)

        monkeypatch.setattr(instances, "own_shard", choose_while_a_map_arrives)
        assert await db.call(Deposit(HIGH), key=HIGH) == 2


async def test_call_all_does_not_repeat_a_shard_that_splits_after_its_answer(monkeypatch):
    async with filled() as (cluster, db):
        await split(cluster)
        low, high = await db.shard_map()
        group = db._dispatcher.key_router.layout.groups[high.id]
        write = group.write

        async def write_after_both_have_split(*arguments):
            await db.query(Summarize(1), shard=low)
            await split(cluster, NAMES[5])
            await split(cluster, NAMES[15])
            return await write(*arguments)

        monkeypatch.setattr(group, "write", write_after_both_have_split)
        assert merged(await db.call_all(Migrate())) == FILLED
        assert [each.version for each in await db.query_all(Summarize())] == [1] * 4


async def test_waiting_queries_and_open_transactions_of_plain_users_follow_a_split():
    async with filled() as (cluster, db):
        root = cluster.client(token=(token := await db.add_user("root", "admin")))
        reader, writer = [cluster.client(token=await root.add_user(role, role)) for role in ("read", "write")]
        waiters = asyncio.gather(reader.query(Balance(HIGH, 2), key=HIGH), reader.query_all(Summarize(1)))
        tx = await transfer(writer)
        await until(lambda: count_parked(cluster, FIRST) == 2)
        await split(cluster, token=token)

        await until(lambda: (count_parked(cluster, FIRST), count_parked(cluster, FIRST + 1)) == (1, 2))
        for call in reader.call(Deposit(HIGH), key=HIGH), reader.call_all(Migrate()), (await transfer(reader)).commit():
            with pytest.raises(aegis.PermissionDenied):
                await call
        assert await tx.commit() == [0, 2]
        await writer.call_all(Migrate())
        balance, summaries = await waiters
        assert (balance, merged(summaries)) == (2, FILLED | {LOW: 0, HIGH: 2})


async def test_a_timeout_during_a_split_names_the_shard_and_the_reason(monkeypatch):
    async with pruning(monkeypatch) as db:
        low, _ = await db.shard_map()
        exchange = db._dispatcher.exchange
        monkeypatch.setattr(router, "backoff_seconds", lambda *_: 60)
        migration = asyncio.create_task(db.call(Migrate(), shard=low))
        await until(lambda: any(each.waits_for_split for each in exchange.calls.values()))
        [call] = [each for each in exchange.calls.values() if each.waits_for_split]

        call.deadline = exchange.loop.time()
        call.sender.on_capacity()  # the pause ends just as the call times out
        exchange.fail(call, no_reply_error(call, "timed out"))
        with pytest.raises(aegis.Unavailable, match=f"shard {FIRST} is splitting"):
            await migration


async def test_a_command_that_waits_for_pruning_retries_often_and_holds_no_sequence(monkeypatch):
    async with pruning(monkeypatch) as db:
        low, _ = await db.shard_map()
        session, exponents = db._dispatcher.key_router.groups[FIRST].writer.session, []
        monkeypatch.setattr(router, "backoff_seconds", lambda failures, _: exponents.append(failures) or 0.001)
        first = session.next_sequence
        migration = asyncio.create_task(db.call(Migrate(), shard=low))
        await until(lambda: len(exponents) >= 10)

        assert exponents[:10] == [0] * 10
        assert session.floor > first
        monkeypatch.undo()
        assert await db.call(Deposit(LOW), key=LOW) == 2
        assert (await migration).version == 1


@pytest.mark.long
@pytest.mark.parametrize(("kind", "strategy"), [(Ledger, "hash"), (DurableLedger, "range")])
async def test_concurrent_calls_are_exact_during_splits(kind, strategy):
    async with filled(size=3, kind=kind, strategy=strategy) as (cluster, db):
        expected, versions = dict(FILLED), []

        async def deposit(db):
            for name in NAMES[1:-1:3]:
                expected[name] += 1
                assert await db.call(Deposit(name), key=name) == expected[name]
                assert await db.query(Balance(name), key=name, replica="any") == expected[name]

        async def move(db):
            for pair in (LOW, HIGH), (HIGH, LOW):
                assert sum(await (await transfer(db, *pair)).commit()) == 2

        async def migrate(db):
            versions.append(len(versions) + 1)
            assert {each.version for each in await db.call_all(Migrate())} == {versions[-1]}

        async def read(db):
            for level in LEVELS:
                assert sorted(merged(await db.query_all(Summarize(), **level))) == NAMES

        async def grow():
            for name in NAMES[5::5]:
                await split(cluster, name)

        async def repeat(work):
            client = cluster.client()
            while not growth.done():
                await work(client)

        await db.query_all(Summarize(), consistency="all")
        growth = asyncio.create_task(grow())
        await asyncio.gather(growth, *map(repeat, (deposit, move, migrate, read)))
        assert merged(await db.query_all(Summarize())) == expected


def test_blocking_calls_follow_a_split():
    with sync.open(state_machine=Ledger, shards=one_shard(), timeout=30) as db:
        db.call_all(Fill(NAMES))
        [whole], tx = db.shard_map(), sync.TransactionCoordinator(db).begin()
        for name in LOW, HIGH:
            tx.execute(Deposit(name), key=name)
        db.manage(aegis.cluster.SplitShard(FIRST, 1, MIDDLE.encode()))

        with pytest.raises(aegis.OutdatedShard):
            db.query(Summarize(1), shard=whole, timeout=30)
        assert tx.commit() == [2, 2]
        assert db.call(Deposit(HIGH), key=HIGH) == db.query(Balance(HIGH), key=HIGH) == 3
        assert merged(db.query_all(Summarize())) == FILLED | {LOW: 2, HIGH: 3}


async def test_a_key_has_no_effect_on_a_transaction_without_shards():
    async with aegis.open(state_machine=Ledger, timeout=30) as db:
        await db.call(Fill(NAMES))
        assert await (await transfer(db)).commit() == [0, 2]


async def test_foreign_shards_and_other_operations_are_refused():
    async with filled() as (_, db):
        tx = await TransactionCoordinator(db).begin()
        for shard in Shard(99), Shard(FIRST, b"m"):
            with pytest.raises(aegis.InvalidArgument, match="this cluster's shard_map"):
                await db.call(Migrate(), shard=shard)
        for command, key in (Write("a", "b"), LOW), (Balance(LOW), LOW), (Migrate, LOW), (Migrate(), None):
            with pytest.raises(aegis.InvalidArgument):
                await tx.execute(command, key=key)
