"""Requests with a ShardKey reach the shard of their keys, alone and in batches, or are refused."""

import asyncio
from collections import ChainMap
from copy import deepcopy

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._tools.engine_check import rules
from aegis_replication.cluster import shards as cluster_shards
from aegis_replication.storage_engine import Command
from aegis_replication.testing import check_machine
from tests.support.marked_ledgers import Look, LookMany, MarkedLedger, Pay, PayMany, Rename
from tests.support.split_clusters import FILLED, FIRST, HIGH, LOW, filled, merged, pruning, split, with_map
from tests.support.splitting import NAMES, Deposit, Fill, Migrate, Summarize
from tests.support.storage_engines import Controls


class UnmarkedPay(Command[int], tag=11):
    name: str


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(cluster_shards, "POLL_SECONDS", 0.01)
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)


@pytest.mark.parametrize("strategy", ["hash", "range"])
async def test_calls_transactions_and_waiting_queries_follow_their_marks_through_a_split(strategy):
    async with filled(kind=MarkedLedger, strategy=strategy) as (cluster, db):
        waiters = asyncio.gather(*(db.query(Look(name, 3)) for name in NAMES))
        tx = await aegis.TransactionCoordinator(db).begin()
        for name in NAMES:
            await tx.execute(Pay(name))
        await split(cluster)

        assert await tx.commit() == [2] * 20
        assert await asyncio.gather(*(db.call(Pay(name)) for name in NAMES)) == await waiters == [3] * 20


async def test_keys_that_a_split_could_part_are_refused_even_without_shards():
    async with aegis.open(state_machine=MarkedLedger, timeout=30) as db:
        tx = await aegis.TransactionCoordinator(db).begin()
        for call, problem in [
            (db.call(Pay("a"), key="b"), "omit key"),
            (db.query(Look("a"), key="b"), "omit key"),
            (tx.execute(Pay("a"), key="b"), "omit key"),
            (db.call(Rename("a", "b")), "different shards"),
            (db.call(PayMany(FILLED), key=LOW), "call_batch"),
            (db.query(LookMany([])), "has no items"),
            (db.call_all(Pay("a")), "has a ShardKey"),
            (db.query_all(LookMany([])), "has a ShardKey"),
            (db.call_batch(LookMany([])), "use query_batch"),
            (tx.execute(Migrate()), "mark one with ShardKey"),
        ]:
            with pytest.raises(aegis.InvalidArgument, match=problem):
                await call

        assert await db.call_batch(PayMany({"{t}a": 5, "c": 1})) == [["{t}a", "c"]]
        await db.call(Rename("{t}a", "{t}b"), key="t")
        assert (await db.query(Summarize())).balances == {"{t}b": 5, "c": 1}


@pytest.mark.promise("A shard refuses a request with the")
async def test_a_node_refuses_a_foreign_key_before_any_handler_runs():
    async with filled(controls := Controls(), kind=MarkedLedger) as (cluster, db):
        await split(cluster)
        low, _ = await db.shard_map()
        tx = await aegis.TransactionCoordinator(db).begin()
        await tx.execute_on_shard(low, Pay(HIGH))

        for call in (
            db.call(UnmarkedPay(HIGH), key=LOW),
            db.call(PayMany(FILLED), shard=low),
            db.call(Rename("A{t}", "z{t}")),
            db.query(Look(HIGH), shard=low),
            tx.commit(),
        ):
            with pytest.raises(aegis.InvalidCommand, match=f"shard {FIRST} doesn't hold the key"):
                await call
        with pytest.raises(aegis.InvalidArgument, match="ShardKey"):
            await db.call(UnmarkedPay(HIGH))

        assert controls.calls["pay"] == 0


async def test_a_batch_with_an_old_map_divides_only_the_refused_part_again():
    async with filled(kind=MarkedLedger) as (cluster, _):
        await split(cluster)
        writer, reader = await with_map(cluster), await with_map(cluster)
        await split(cluster, NAMES[15])

        parts = await writer.call_batch(PayMany(dict.fromkeys(NAMES[::-1], 1)))

        assert [part[::-1] for part in parts] == [NAMES[:10], NAMES[10:15], NAMES[15:]]
        assert await reader.query_batch(LookMany([HIGH, LOW])) == [{LOW: 2}, {HIGH: 2}]
        assert await writer.call_batch(PayMany({})) == await reader.query_batch(LookMany([])) == []


async def test_batches_do_not_wait_for_pruning(monkeypatch):
    async with pruning(monkeypatch, MarkedLedger) as db:
        assert await db.call_batch(PayMany(FILLED)) == [NAMES[:10], NAMES[10:]]
        assert ChainMap(*await db.query_batch(LookMany(NAMES))) == dict.fromkeys(NAMES, 2)


async def test_remaining_holds_exactly_the_parts_that_were_not_applied():
    async with filled(kind=MarkedLedger) as (cluster, db):
        await split(cluster)
        with pytest.raises(aegis.PartlyApplied, match=r"call_batch.*`remaining`") as caught:
            await db.call_batch(PayMany({LOW: 1, NAMES[12]: 1, HIGH: -2}))

        [part] = deepcopy(caught.value).remaining.values()  # as a process pool copies it
        await db.call(Pay(HIGH))
        await db.call_batch(part)

        assert merged(await db.query_all(Summarize())) == FILLED | {LOW: 2, NAMES[12]: 2, HIGH: 0}


async def test_a_part_that_is_too_large_is_reported_with_the_limit():
    async with filled(kind=MarkedLedger) as (cluster, db):
        await split(cluster)
        await db.shard_map()

        with pytest.raises(aegis.PartlyApplied, match=r"correct the commands.*limit"):
            await db.call_batch(PayMany({LOW: 1, 3_000_000 * "z": 1}))


async def test_remaining_omits_a_part_whose_outcome_is_unknown(monkeypatch):
    async def lose_reply(*_):
        raise aegis.OutcomeUnknown("PayMany", "no reply")

    async with filled(kind=MarkedLedger) as (cluster, db):
        await split(cluster)
        low, high = await db.shard_map()
        monkeypatch.setattr(db._dispatcher.key_router.layout.groups[low.id], "write", lose_reply)

        with pytest.raises(aegis.OutcomeUnknown) as caught:
            await db.call_batch(PayMany({LOW: 1, HIGH: -2}))

        assert caught.value.remaining == {high: PayMany({HIGH: -2})}


async def test_a_field_of_the_wrong_type_is_reported_by_name():
    async with aegis.open(state_machine=MarkedLedger, timeout=30) as db:
        with pytest.raises(aegis.InvalidCommand, match=r"Expected `str`, got `bytes` - at `Pay\.name`"):
            await db.call(Pay(b"ada"))


def test_a_blocking_batch_with_a_malformed_item_changes_no_shard():
    with sync.open(state_machine=MarkedLedger, shards=2, timeout=30) as db:
        with pytest.raises(aegis.InvalidArgument, match=r"Expected `int`, got `str` - at `PayMany\.amounts\["):
            db.call_batch(PayMany(FILLED | {HIGH: "one"}))

        assert len(db.call_batch(PayMany(FILLED))) == 2
        assert db.call(Pay(HIGH)) == db.query(Look(HIGH)) == 2
        assert ChainMap(*db.query_batch(LookMany(NAMES))) == FILLED | {HIGH: 2}


async def test_a_marked_periodic_command_is_refused_at_the_start():
    class Paying(MarkedLedger):
        periodic_commands = {Pay("a"): 60}  # noqa: RUF012

    with pytest.raises(aegis.AegisError, match=r"Pay.*has a ShardKey, but every shard runs it"):
        await aegis.open(state_machine=Paying, shards=2).__aenter__()


def test_check_machine_takes_the_keys_from_the_marks():
    class Hoarding(MarkedLedger):
        def prune(self, after):
            pass

    commands = [PayMany(FILLED), Pay("{t}a"), Rename("{t}a", "{t}b"), Deposit(LOW), Fill([]), Migrate()]
    queries = [Look(LOW), LookMany([HIGH]), LookMany(NAMES), Summarize()]

    check_machine(MarkedLedger, commands, queries)
    with pytest.raises(AssertionError, match="keeps another shard's data"):
        check_machine(Hoarding, commands, queries)
    with pytest.raises(aegis.InvalidArgument, match="different shards"):
        check_machine(MarkedLedger, [*commands, Rename("a", "z")], queries)
    with pytest.raises(aegis.InvalidArgument, match="but its ShardKey is"):
        check_machine(MarkedLedger, commands, queries, key=lambda request: "user" if type(request) is Pay else None)
