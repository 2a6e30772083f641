"""Writes through the client from inside its own `transact`."""

import asyncio
import threading
from functools import partial

import pytest

from aegis_replication import InvalidArgument, sync
from tests.support import served_group_lab, variants
from tests.support.instance_lab import Account

story = partial(served_group_lab.story, auto_rebalance=False)

WRITES = {
    "put": lambda db: db.put("k", "1"),
    "put with a ttl": lambda db: db.put("k", "1", ttl=999),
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
ERROR = r"key b'k' through the client.*within\(tx\)"

NEED_WITHIN = {
    "put": lambda db: db.collection("c/", int).put("k", 1),
    "cas": lambda db: db.collection("c/", int).cas("k", 1, expect_version=0),
    "update": lambda db: db.collection("c/", dict).update("k", set={"a": 1}),
    "delete": lambda db: db.collection("c/", int).delete("k"),
    "take": lambda db: db.collection("c/", int).take("k"),
    "touch": lambda db: db.collection("c/", int).touch("k", 9),
    "increment": lambda db: db.collection("c/", int).increment("k"),
    "delete_range": lambda db: db.collection("c/", int).delete_range(all_keys=True),
    "queue": lambda db: db.queue("q", int).put(1),
}


def now():
    return asyncio.get_running_loop().time()


@story
async def test_transact_refuses_a_write_of_a_collection_or_queue_without_within(cluster, db):
    async def work(write, tx):
        await write(db)

    for write in NEED_WITHIN.values():
        with pytest.raises(InvalidArgument, match=r"inside transact.*within\(tx\)"):
            await db.transact(partial(work, write))

    assert await db.count() == 0


def test_blocking_transact_refuses_a_write_of_a_collection_or_queue_without_within():
    with sync.open() as db:
        for write in NEED_WITHIN.values():
            with pytest.raises(InvalidArgument, match="inside transact"):
                db.transact(lambda tx, write=write: write(db))

        assert db.count() == 0


@story
async def test_collection_may_be_written_by_another_task_or_client_or_after_the_commit(cluster, db):
    async def work(tx):
        await asyncio.create_task(visits.increment("k"))
        await cluster.client().collection("visits/", int).increment("k")
        await tx.commit()
        return await visits.increment("k")

    visits = db.collection("visits/", int)

    assert await db.transact(work) == 3


@pytest.mark.long
@story
async def test_transact_refuses_a_direct_write_of_a_key_that_it_has_read(cluster, db):
    async def work(read, write, runs, tx):
        runs.append(now())
        await read(tx)
        await asyncio.gather(write(db))

    version = await db.put("k", "1")
    for read in READS:
        for name, write in WRITES.items():
            with pytest.raises(InvalidArgument, match=ERROR):
                await db.transact(partial(work, read, write, runs := []))

            assert len(runs) == 1, name
    assert (await db.get("k")).version == version


@variants.quick("put with a ttl")
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_blocking_transact_refuses_a_direct_write_of_a_key_that_it_has_read(write):
    def work(tx):
        tx.count(prefix="k")
        write(db)

    with sync.open() as db:
        version = db.put("k", "1")
        with pytest.raises(InvalidArgument, match=ERROR):
            db.transact(work)

        assert db.get("k").version == version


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
async def test_writes_from_other_tasks_or_clients_or_to_other_keys_are_allowed(cluster, db):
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
async def test_writes_after_the_function_returns_or_commits_are_allowed(aegis_cluster):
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
def test_writes_from_another_thread_or_to_an_instance_are_allowed():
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
