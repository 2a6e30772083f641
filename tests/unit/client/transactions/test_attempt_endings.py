"""Tests of how an attempt ends: it sends its checks while it has its turn, and then gives the turn up."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import partial, wraps

import pytest

import aegis_replication as aegis
from tests.support.fake_resources import FakeResource
from tests.support.variants import long
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

layouts = pytest.mark.parametrize("shards", [None, *long(3)])


class SoldOut(Exception):
    pass


def in_virtual_time(test):
    @wraps(test)
    def wrapper(**arguments):
        run(test(**arguments))

    return wrapper


@asynccontextmanager
async def clients(shards=None):
    async with aegis.LocalCluster(1, seed=1, shards=shards) as cluster:
        yield cluster.client(), cluster.client()


class Buyer:
    """Reads two keys, starts another client's write to one of them, and calls `end(tx)`."""

    def __init__(self, other, end):
        self.other, self.end, self.writes = other, end, []

    async def __call__(self, tx):
        await tx.get_many(["busy", "stock"])
        self.writes.append(asyncio.ensure_future(self.other.increment("busy")))
        await asyncio.sleep(0.1)
        await self.end(tx)


async def sell_out(tx):
    raise SoldOut


async def roll_back_and_sell_out(tx):
    await tx.rollback()
    await asyncio.sleep(0.1)
    raise SoldOut


async def write_too_much(tx):
    await tx.put("large", bytes(1_500_000))


async def own_loop(db, work, retried=Exception):
    tx = db.transaction(timeout=5)
    while True:
        try:
            async with tx:
                return await work(tx)
        except retried as error:
            tx = await tx.next_attempt(error)


@layouts
@pytest.mark.parametrize("loop", [aegis.Client.transact, own_loop])
@pytest.mark.parametrize(
    ("end", "kind"), [(sell_out, SoldOut), (roll_back_and_sell_out, SoldOut), (write_too_much, aegis.LimitExceeded)]
)
@in_virtual_time
async def test_error_arrives_after_one_retry_although_a_key_is_busy(shards, loop, end, kind):
    async with clients(shards) as (db, other):
        buyer = Buyer(other, end)

        with pytest.raises(kind):
            await loop(db, buyer)

        assert await asyncio.wait_for(asyncio.gather(*buyer.writes), 0.2) == [1, 2]


async def cancel(tx):
    asyncio.current_task().cancel()
    await asyncio.sleep(1)


async def cancel_during_checks(tx):
    asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
    raise SoldOut


@layouts
@pytest.mark.parametrize("loop", [aegis.Client.transact, partial(own_loop, retried=aegis.Conflict)])
@pytest.mark.parametrize("end", [sell_out, aegis.Transaction.rollback, cancel, cancel_during_checks])
@in_virtual_time
async def test_writers_continue_as_soon_as_a_retry_has_ended(shards, loop, end):
    async with clients(shards) as (db, other):
        buyer = Buyer(other, lambda tx: end(tx) if len(buyer.writes) > 1 else tx.put("order", ""))

        with suppress(SoldOut, asyncio.CancelledError):
            await asyncio.ensure_future(loop(db, buyer))

        assert await asyncio.wait_for(asyncio.gather(*buyer.writes), 0.2) == [1, 2]


@in_virtual_time
async def test_writers_continue_as_soon_as_a_retry_has_suppressed_its_conflict():
    async def work(tx):
        runs.append(await tx.get_many(["busy", f"new/{len(runs)}"]))
        await other.put(f"new/{len(runs) - 1}", "")
        if len(runs) > 1:
            with suppress(aegis.Conflict):
                await tx.commit()

    async with clients() as (db, other):
        runs = []

        await db.transact(work)

        assert (len(runs), await asyncio.wait_for(other.increment("busy"), 0.2)) == (2, 1)


@layouts
@in_virtual_time
async def test_error_of_a_resource_after_one_outdated_read_runs_the_function_again(shards):
    async def work(tx):
        ids.append(await tx.increment("id"))
        await tx.enlist(table)
        if len(ids) == 1:
            await other.increment("id")
            raise LookupError("duplicate key")

    async with clients(shards) as (db, other):
        ids, table = [], FakeResource("table")

        await db.transact(work)

    assert ids == [1, 2]


@layouts
@pytest.mark.parametrize(
    "write", [lambda tx: tx.cas("key", "1", expect_version=0), lambda tx: tx.increment("key")], ids=["cas", "increment"]
)
@in_virtual_time
async def test_write_is_not_refused_for_a_key_whose_ttl_ends_before_the_commit(shards, write):
    async def work(tx):
        await tx.get("key")
        await asyncio.sleep(0.4)
        return await write(tx)

    async with clients(shards) as (db, _):
        await db.put("key", "text", ttl=0.2)

        assert await db.transact(work)
        assert (await db.get("key")).value == b"1"


@in_virtual_time
async def test_reservation_covers_the_work_before_the_first_read():
    async def work(tx):
        runs.append(tx)
        await asyncio.sleep(1)
        await tx.get("busy")
        await asyncio.sleep(0.1)
        await tx.put("order", "")

    async def keep_writing():
        while True:
            await other.increment("busy")
            await asyncio.sleep(0.05)

    async with clients() as (db, other):
        runs, writer = [], asyncio.ensure_future(keep_writing())

        await db.transact(work)
        writer.cancel()

    assert len(runs) == 2


@pytest.mark.parametrize(
    "read", [lambda tx: tx.get("hold/1"), lambda tx: tx.count(prefix="hold/")], ids=["key", "range"]
)
@in_virtual_time
async def test_conflict_names_expiry_as_a_cause(read):
    async with clients() as (db, _):
        await db.put("hold/1", "", ttl=0.2)
        tx = db.transaction()
        await read(tx)
        await tx.put("order", "")
        await asyncio.sleep(0.4)

        with pytest.raises(aegis.Conflict, match="has expired"):
            await tx.commit()


@layouts
@in_virtual_time
async def test_function_that_returns_after_a_rollback_runs_again_if_its_reads_were_mixed(shards):
    async def total(tx):
        first = int((await tx.get("a")).value)
        if first == 50:
            await other.batch().increment("a", -10).increment("b", 10).commit()
        second = int((await tx.get("b")).value)
        await tx.rollback()
        return first + second

    async with clients(shards) as (db, other):
        await db.batch().put("a", "50").put("b", "50").commit()

        assert await db.transact(total) == 100
