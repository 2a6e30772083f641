"""A key whose ttl has ended is absent for every read, even before a Tick has removed it."""

import asyncio
from types import GeneratorType

import pytest

import aegis_replication as aegis
from aegis_replication._core.transactions.commands import Prepare
from aegis_replication._keys.coordination import live_keys
from aegis_replication._keys.indexes.lookups import GetIfUnchanged, GetWithTerm, Join, RangeWithRevision
from aegis_replication.log import FORMAT_LINEAGE
from aegis_replication.state_machine import commands as kv
from aegis_replication.state_machine import txn
from aegis_replication.state_machine.base import STEP_KEYS, finish
from aegis_replication.state_machine.coordination import AsOf, Select, Tick
from tests.support.machine_lab import FIRST, STORES, MachineLab
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

READS = [
    kv.Get(b"k0"),
    kv.GetMany((b"a", b"k0")),
    GetWithTerm((b"k0",)),
    kv.Count(),
    kv.Count(b"k", b"l"),
    kv.Count(b"m", None),
    *(kind(b"", None, limit) for kind in (kv.Range, kv.ReverseRange, kv.Keys) for limit in (1, 2, 9)),
    kv.Range(b"k", b"l"),
    kv.Summarize(b"", None),
]


def with_ended_keys(store, count, **options):
    """Return a machine in which the ttl of `count` keys has just ended, between others that live on."""
    lab = MachineLab(store, **options)
    ended = [kv.Store(b"k%d" % number, b"5", 0, 100) for number in range(count)]
    lab.do(kv.Store(b"a", b"", 0, 101), kv.Put(b"m", b""), kv.Put(b"n", b""), *ended)
    lab.now_ms += 100
    lab.do(kv.Delete(b"absent"))
    return lab


def answer(lab, query):
    result = lab.machine.query(kv.encode_query(query))
    return finish(result) if type(result) is GeneratorType else result


def remove_ended_keys(lab):
    while lab.state.tracked.has_due_keys(lab.now_ms):
        lab.do(Tick(1, 0))


@pytest.mark.promise("A key whose ttl has ended is absent")
@pytest.mark.parametrize("count", [2, STEP_KEYS + 1])
@pytest.mark.parametrize("store", STORES)
def test_read_has_the_same_result_before_and_after_the_removal_of_ended_keys(store, count):
    lab = with_ended_keys(store, count)

    def answers():
        page = answer(lab, RangeWithRevision(kv.Range()))[0]
        return [*(answer(lab, query) for query in READS), page, answer(lab, Select(b"k", b"k1")).items]

    early = answers()
    remove_ended_keys(lab)

    assert early == answers()


@pytest.mark.parametrize("query", [kv.Count(), kv.Range(), kv.ReverseRange(b"", None, 3)])
@pytest.mark.parametrize("store", STORES)
def test_read_skips_many_ended_keys_in_steps_and_sees_no_later_write(store, query, monkeypatch):
    monkeypatch.setattr(live_keys, "_PIECE_BYTES", 1024)
    lab = with_ended_keys(store, 2 * STEP_KEYS)
    expected, steps = answer(lab, query), lab.machine.query(kv.encode_query(query))

    for number in range(3):
        next(steps)
        lab.do(Tick(1, 0), kv.Put(b"k9%d" % number, b"new"), kv.Delete(b"m"))

    assert finish(steps) == expected


@pytest.mark.parametrize("kind", [kv.Range, kv.ReverseRange])
def test_long_read_keeps_only_one_page(kind, monkeypatch):
    monkeypatch.setattr(live_keys, "_PAGE_KEYS", 3)
    lab = with_ended_keys("memory", STEP_KEYS + 1)
    query = kind(b"b" if kind is kv.Range else b"", None if kind is kv.Range else b"l", 2)
    lab.do(*(kv.Put(b"%s%d" % (letter, number), b"") for letter in (b"a", b"z") for number in range(5)))

    early = answer(lab, query)
    remove_ended_keys(lab)

    assert early == answer(lab, query)


def test_lookup_finds_no_ended_record():
    lab = with_ended_keys("memory", 1)
    lab.do(kv.Put(b"entry", b" k0"))

    [row] = answer(lab, Join(b"status", b"", kv.Range(b"entry", b"entry\0"))).rows

    assert row == (b"entry", b"k0", None, 0)


def test_range_counts_as_changed_if_a_key_has_ended_in_it():
    lab = with_ended_keys("memory", 1)

    assert answer(lab, GetIfUnchanged((b"m",), (b"k", b"l"), 1, lab.state.revision, False)) is None


@pytest.mark.parametrize(("entry_format", "kept"), [(FORMAT_LINEAGE, 0), (FORMAT_LINEAGE - 1, 2)])
def test_snapshot_begins_without_the_ended_keys_once_all_members_agree(entry_format, kept):
    lab = with_ended_keys("memory", 2)
    lab.format = entry_format

    lab.do(kv.Batch((kv.MarkRevision(2, 1, b"k", b"l"),)))

    assert len(answer(lab, AsOf(0, lab.state.revision, kv.Range(b"k", b"l"))).result[0]) == kept


def test_gateway_must_log_a_read_of_an_ended_key():
    lab = with_ended_keys("memory", 1, is_shard=False)
    reads = (txn.Txn((txn.Read(txn.ALWAYS, start, None),)) for start in (b"k", b"m"))

    assert [answer(lab, each).error or None for each in reads] == ["too_large", None]


def test_key_stays_while_a_prepared_transaction_relies_on_it():
    lab = MachineLab()
    lab.do(kv.Store(b"k", b"5", 0, 100), Prepare(FIRST, kv.batch([kv.Put(b"z", b"")], [kv.Condition(b"k", b"5")])))
    lab.now_ms += 100
    lab.do(Tick(1, 0))

    assert (answer(lab, kv.Get(b"k"))[0], answer(lab, kv.Count(b"k", b"l"))) == (b"5", 1)


@pytest.mark.parametrize("size", [1, 3])
def test_first_read_after_an_outage_finds_no_key_that_has_ended_meanwhile(size):
    async def main():
        async with aegis.LocalCluster(size, timeout=60) as cluster:
            await (db := cluster.client(timeout=60)).put("token", "ada", ttl=5)
            names = [f"n{number + 1}" for number in range(size)]
            for name in names:
                await cluster.kill(name)
            await asyncio.sleep(10)
            reads = asyncio.gather(db.get("token"), db.count())
            await asyncio.gather(*map(cluster.start, names))

            assert await reads == [None, 0]

    run(main())


@pytest.mark.parametrize("shards", [None, 2])
def test_first_read_after_a_blocked_loop_finds_no_key_that_has_ended_meanwhile(tmp_path, shards):
    async def main():
        async with aegis.open(tmp_path, shards=shards) as db:
            await db.put("token", "ada", ttl=5)
            assert await db.get("token")
            asyncio.get_running_loop().now += 6

            assert await db.get("token") is None

    run(main())
