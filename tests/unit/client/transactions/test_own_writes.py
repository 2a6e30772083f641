"""Writes through the client from inside its own `transact`."""

import asyncio
import threading
from functools import partial

import pytest

from aegis_replication import AegisError, InvalidArgument, sync
from tests.support import served_group_lab, variants
from tests.support.instance_lab import Account

story = partial(served_group_lab.story, auto_rebalance=False)

WRITES = {
    "put": lambda db: db.put("k", "1"),
    "put with a ttl": lambda db: db.put("k", "1", ttl=999),
    "collection": lambda db: db.collection("", int).put("k", 1),
    "delete": lambda db: db.delete("k"),
    "take": lambda db: db.take("k"),
    "cas": lambda db: db.cas("k", "1", expect="1"),
    "increment": lambda db: db.increment("k"),
    "increment with a ttl": lambda db: db.increment("k", ttl=999),
    "touch": lambda db: db.touch("k", 999),
    "delete_range": lambda db: db.delete_range(prefix="k"),
    "batch": lambda db: db.batch().put("a", "1").put("k", "1").commit(),
    "transact": lambda db: db.transact(lambda inner: inner.put("k", "1")),
}
READS = (lambda tx: tx.get("k"), lambda tx: tx.count(prefix="k"))
ERROR = r"within\(tx\).*writes through the client remain.*b'k'"


def now():
    return asyncio.get_running_loop().time()


@pytest.mark.long
@story
async def test_transact_stops_after_two_attempts_aborted_by_its_own_client_writes(cluster, db):
    async def work(read, write, runs, tx):
        runs.append(now())
        await db.put("k", "1")
        await read(tx)
        await asyncio.gather(write(db))
        await tx.put("log", "1")

    for read in READS:
        for name, write in WRITES.items():
            with pytest.warns(RuntimeWarning, match="within"), pytest.raises(InvalidArgument, match=ERROR):
                await db.transact(partial(work, read, write, runs := []))

            assert len(runs) == 2, name
            assert now() - runs[1] < 0.5, "a write waited for its own transaction's reservation"
    assert await db.get("log") is None


@variants.quick("put with a ttl")
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_blocking_transact_warns_of_direct_writes_and_stops_after_two_attempts(write):
    def work(tx):
        runs.append(db.put("k", "1"))
        tx.count(prefix="k")
        write(db)
        tx.put("log", "1")

    runs = []
    with (
        sync.open() as db,
        pytest.warns(RuntimeWarning, match="work wrote.*within") as warned,
        pytest.raises(InvalidArgument, match=ERROR),
    ):
        db.transact(work)

    assert (len(runs), warned[0].filename) == (2, __file__)


@pytest.mark.long
@story
async def test_direct_write_does_not_wait_for_its_own_transactions_reservation(cluster, db):
    async def work(tx):
        runs.append(now())
        await db.increment("k")
        await tx.increment("k")
        if len(runs) == 1:
            await cluster.client().increment("k")

    runs = []
    await db.transact(work)

    assert now() - runs[0] < 0.5


@pytest.mark.long
@story
async def test_direct_write_of_another_key_keeps_the_transactions_reservation(cluster, db):
    async def work(tx):
        await tx.increment("k")
        await db.increment("unread")
        rivals.append(asyncio.create_task(other.increment("k")))
        await asyncio.wait(rivals, timeout=0.02)

    other, rivals = cluster.client(), []
    await other.put("k", "0")
    await db.transact(work)

    assert await asyncio.gather(*rivals) == [1, 3]


@pytest.mark.long
@story
async def test_own_write_warning_raised_as_error_ends_the_first_attempt(cluster, db):
    async def work(tx):
        await tx.get_many(["k", "other"])
        await db.increment("k")

    with pytest.raises(RuntimeWarning):
        await db.transact(work)

    assert (await db.get("k")).value == b"1"


@pytest.mark.long
@story
async def test_transact_raises_the_second_attempts_error_after_direct_writes(cluster, db):
    async def work(tx):
        await tx.get_many(["k", "other"])
        raise LookupError(await db.increment("k"))

    with pytest.warns(RuntimeWarning), pytest.raises(LookupError, match="2"):
        await db.transact(work)


@pytest.mark.long
@story
async def test_transact_timeout_bounds_direct_writes_and_reports_that_they_remain(cluster, db):
    async def slow(tx):
        await tx.increment("k")
        await db.increment("k")
        await asyncio.sleep(2.1)

    async def stuck(tx):
        await tx.increment("k")
        await db.increment("k")  # the first write waits for the confirmation of the read
        cluster.delays = (object,)
        await db.increment("k")

    for work in (slow, stuck):
        began = now()
        with pytest.warns(RuntimeWarning), pytest.raises(AegisError, match="through the client remain") as raised:
            await db.transact(work, timeout=2)

        assert now() - began < 2.5
        assert "That concerns only the transaction" in str(raised.value)


@pytest.mark.long
@story
async def test_writes_from_other_tasks_or_clients_or_to_other_keys_do_not_warn(cluster, db):
    requests, other, runs = asyncio.Queue(), cluster.client(), []

    async def serve():
        while True:
            (await requests.get()).set_result(await db.increment("k"))

    async def work(tx):
        runs.append(await tx.increment("k"))
        await db.increment("unread")
        if len(runs) <= 3:
            requests.put_nowait(done := asyncio.Future())
            await done
            await other.increment("k")

    server = asyncio.create_task(serve())
    await db.transact(work, timeout=100)
    server.cancel()

    assert len(runs) == 4


@pytest.mark.long
async def test_writes_after_the_function_returns_or_commits_do_not_warn(aegis_cluster):
    db, has_ended = aegis_cluster.client(), asyncio.Event()

    async def later():
        await has_ended.wait()
        await db.increment("k")

    async def work(tx):
        tasks.append(asyncio.create_task(later()))
        await tx.increment("k")
        await tx.commit()
        await db.increment("k")

    tasks = []
    await db.transact(work)
    has_ended.set()
    await tasks[0]

    assert (await db.get("k")).value == b"3"


@pytest.mark.long
def test_writes_from_another_thread_or_to_an_instance_do_not_warn():
    def work(tx):
        runs.append(tx.increment("k"))
        if len(runs) == 1:
            db.instance(Account, "k").deposit()
            has_read.set()
            writer.join()

    runs, has_read = [], threading.Event()
    with sync.open(machines=[Account]) as db:
        writer = threading.Thread(target=lambda: has_read.wait() and db.increment("k"))
        writer.start()
        db.transact(work)

    assert runs == [1, 2]
