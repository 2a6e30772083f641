"""The reads of a lock's contenders: from long queues, older nodes, replaced leaders and divided ranges."""

import asyncio
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._client.coordination import lock
from aegis_replication._client.sharding.topology import Topology
from aegis_replication._keys.coordination import arrivals
from aegis_replication.cluster import Cluster
from aegis_replication.state_machine.coordination import Revoke, SelectLock
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def with_client(check, **options):
    async def main():
        async with aegis.LocalCluster(1, seed=1, **options) as cluster, asyncio.timeout(60):
            await (db := cluster.client()).count()
            await check(db)

    run(main())


async def enter(lock):
    async with lock:
        pass


async def admits_in_order(db):
    order, tasks = [], []

    async def wait(number):
        async with db.lock("a"):
            order.append(number)

    async with db.lock("a"):
        for number in range(10):
            tasks.append(asyncio.create_task(wait(number)))
            await asyncio.sleep(0.05)
        assert not order
    await asyncio.gather(*tasks)
    assert order == [*range(10)]


@pytest.mark.long
@pytest.mark.parametrize(("slots", "shards"), [(1, None), (3, 2)])
def test_each_of_many_contenders_reads_only_a_few_keys(slots, shards, monkeypatch):
    ask, sizes = Topology.ask, []

    async def counted(*arguments):
        page = await ask(*arguments)
        sizes.append(len(page.items))
        return page

    monkeypatch.setattr(Topology, "ask", counted)

    with_client(lambda db: asyncio.gather(*[enter(db.semaphore("a", slots)) for _ in range(40)]), shards=shards)

    assert max(sizes) <= slots + 3
    assert len(sizes) <= 5 * 40


@pytest.mark.long
def test_long_queue_admits_waiters_in_order():
    with_client(admits_in_order)


@pytest.mark.long
def test_queue_beyond_the_limit_of_the_index_admits_waiters_in_order(monkeypatch):
    monkeypatch.setattr(arrivals, "KEYS_MAX", 3)

    with_client(admits_in_order)


@pytest.mark.long
def test_lock_is_acquired_if_its_queue_splits_after_the_first_read():
    async def check(db):
        read, cuts = lock.read_pages, ["locks/{a}/waiting/4"]

        async def read_and_split(*arguments):
            pages = await read(*arguments)
            if cuts:
                await Cluster(db).split(2, at=cuts.pop())
            return pages

        with patch.object(lock, "read_pages", read_and_split):
            await enter(db.lock("a", timeout=0))
        assert not cuts
        assert await db.count(prefix="locks/") == 0

    with_client(check, shards=aegis.Sharding("range", 1, replication_factor=1))


def try_lock_at_replaced_leader(known, current):
    """Try a lock whose keys are `current`, with a client whose leader is cut off and still has the `known` ones."""

    async def main():
        async with aegis.LocalCluster(3, seed=1, check_quorum=False) as cluster:
            db, old = cluster.client(), cluster.leader
            await enter(db.lock("a"))
            for key in known:
                await db.put("locks/{a}/" + key, "2")
            cluster.partition([old])
            while cluster.leader == old:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            other = cluster.client()
            for key in known:
                await other.delete("locks/{a}/" + key)
            for key in current:
                await other.put("locks/{a}/" + key, "2")
            try:
                await enter(db.lock("a", timeout=0))
            except aegis.NotAcquired:
                return False
            return True

    return run(main())


def test_stale_read_does_not_let_a_newcomer_pass_a_waiter():
    assert not try_lock_at_replaced_leader([], ["waiting/1"])


@pytest.mark.long
def test_stale_read_does_not_admit_a_second_holder():
    assert not try_lock_at_replaced_leader([], ["holder/0"])


@pytest.mark.long
@pytest.mark.parametrize("key", ["holder/0", "slots"])
def test_stale_read_does_not_refuse_a_free_lock(key):
    assert try_lock_at_replaced_leader([key], [])


@pytest.mark.long
@pytest.mark.parametrize("cut", ["a", "locks/{a}/i"])
def test_long_queue_keeps_its_order_across_a_split_a_merge_and_departures(cut):
    async def check(db):
        order, tasks = [], []

        async def wait(number):
            async with db.lock("a"):
                order.append(number)

        async def arrive_and_leave(arriving, leaving):
            for _ in range(arriving):
                tasks.append(asyncio.create_task(wait(len(tasks))))
                await asyncio.sleep(0.5)
            tasks[leaving].cancel()

        async with db.lock("a"):
            await arrive_and_leave(10, 4)
            await Cluster(db).split(2, at=cut)
            await arrive_and_leave(2, 0)
            await Cluster(db).merge(3)
            await arrive_and_leave(2, 5)
            assert not order
        await asyncio.wait(tasks)
        assert order == [1, 2, 3, *range(6, 14)]

    with_client(check, shards=aegis.Sharding("range", 1, replication_factor=1))


@pytest.mark.long
def test_lock_that_is_handed_over_after_a_merge_is_still_renewed_after_a_split():
    async def hold(db):
        async with db.lock("a", ttl=4) as held:  # the first renewal comes after the split
            await Cluster(db).split(2, at=held.key + b"0")
            await db.count()  # the client learns of the split
            await asyncio.sleep(6)
            return await db.get(held.key)

    async def check(db):
        async with db.lock("a") as first:
            await Cluster(db).split(2, at=first.key + b"0")
            ahead = asyncio.gather(enter(db.lock("a")), enter(db.lock("a")))  # only a former waiter hands over
            await asyncio.sleep(0.5)
            waiter = asyncio.create_task(hold(db))
            await asyncio.sleep(0.5)
            await Cluster(db).merge(3, into=2)
            await db.count()  # the client learns of the merge
        await ahead
        assert await waiter

    with_client(check, shards=aegis.Sharding("range", 1, replication_factor=1))


@pytest.mark.long
def test_waiter_whose_lease_ends_queues_again_while_the_lock_is_still_held():
    async def check(db):
        async with db.lock("a"):
            tasks = [asyncio.create_task(enter(db.lock("a", ttl=6))) for _ in range(10)]
            await asyncio.sleep(1)
            waiter = sorted(await db.list(prefix="locks/{a}/waiting/"), key=lambda item: item.version)[5]

            await db._write(Revoke(int(waiter.key[-16:], 16)), None, None)

            await asyncio.sleep(12)
            keys = [item.key for item in await db.list(prefix="locks/{a}/waiting/")]
            assert len(keys) == 10
            assert waiter.key not in keys
            assert not any(task.done() for task in tasks)
        await asyncio.gather(*tasks)

    with_client(check)


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
def test_user_who_may_write_only_the_keys_of_one_lock_can_queue_for_it(shards):
    async def main():
        async with aegis.LocalCluster(1, seed=1, shards=shards) as cluster:
            admin = cluster.client(token=await cluster.client().add_user("root", "admin"))
            db = cluster.client(token=await admin.add_user("shop", "write", prefix="locks/{a}/"))

            await admits_in_order(db)

            with pytest.raises(aegis.PermissionDenied):
                await enter(db.lock("b"))

    run(main())


@pytest.mark.long
def test_select_lock_finds_the_waiters_that_a_merge_has_brought():
    async def check(db):
        async def ends_of_queues():
            topology = await db._topology("lock", 5)
            pages = await topology.each(lambda shard: topology.ask(shard, SelectLock(b"")), (b"", None))
            return sorted(key for page in pages.values() for key, _ in page.items)

        await enter(db.lock("a"))  # begins the history
        for name in "abcdefghstuvwxyz":
            await db.put("waiting/" + name, "")
        await Cluster(db).split(2, at="waiting/m")
        assert await ends_of_queues() == [b"waiting/a", b"waiting/h", b"waiting/s", b"waiting/z"]

        await Cluster(db).merge(3)

        assert await ends_of_queues() == [b"waiting/a", b"waiting/z"]

    with_client(check, shards=aegis.Sharding("range", 1, replication_factor=1))
