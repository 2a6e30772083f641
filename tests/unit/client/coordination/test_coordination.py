"""Tests of watches, leases and locks during failovers, splits and cancellation, in virtual time."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import Client, Cluster, LocalCluster
from aegis_replication._client.coordination import lease_requests
from aegis_replication._core.coordination.recipes import Recipe
from aegis_replication.state_machine.coordination import LimitHistory, Select
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

RANGES = aegis.Sharding("range", 1, replication_factor=1)


def story(size: int = 1, **options: Any) -> Callable[..., Callable[[], None]]:
    async def main(test: Callable[[LocalCluster, Client], Awaitable[None]]) -> None:
        async with LocalCluster(size, seed=1, **options) as cluster, asyncio.timeout(60):
            await test(cluster, cluster.client())

    def decorate(test):
        def run_story() -> None:  # pytest can't mark a lambda
            run(main(test))

        return run_story

    return decorate


async def take(changes: aegis.Watch, count: int) -> list[aegis.Change]:
    return [await anext(changes) for _ in range(count)]


@pytest.mark.long
@story(3)
async def test_watch_fails_over_from_a_partitioned_node_and_raises_without_a_majority(
    cluster: LocalCluster, db: Client
) -> None:
    await db.put("a", "0")
    async with db.watch("a", initial=True, timeout=2) as changes:
        await db.put("a", "1")
        assert [each.value for each in await take(changes, 2)] == [b"0", b"1"]
        cluster.partition([cluster.leader])
        await db.delete("a")
        assert [(each.kind, each.previous) for each in await take(changes, 1)] == [("delete", b"1")]

        cluster.partition(["n1"], ["n2"])
        with pytest.raises(aegis.Unavailable):
            await anext(changes)
        cluster.heal()
        await db.put("a", "2")
        assert (await anext(changes)).value == b"2"


@story(shards=RANGES)
async def test_watches_cursors_and_leases_survive_a_split(cluster: LocalCluster, db: Client) -> None:
    await db.batch().put("a", "0").put("b", "0").commit()
    async with db.watch(initial=True) as changes, db.lease(2) as lease:
        await db.batch().put("a", "1", lease=lease).put("z", "1", lease=lease).commit()
        seen = await take(changes, 3)
        await Cluster(cluster.client()).split(2, at="m")
        await db.batch().put("b", "2").put("y", "2", lease=lease).commit()
        seen += await take(changes, 3)
        await asyncio.sleep(3)
        assert await db.count() == 4
        assert sorted(each.key + each.value for each in seen) == [b"a0", b"a1", b"b0", b"b2", b"y2", b"z1"]

        for count, change in enumerate(seen, 1):
            async with db.watch(since=change.cursor) as resumed:
                assert sorted(map(repr, await take(resumed, 6 - count))) == sorted(map(repr, seen[count:]))
    assert await db.count() == 1


@story()
async def test_only_the_last_change_of_a_multi_page_revision_ends_it(cluster: LocalCluster, db: Client) -> None:
    for key in "abcde":
        await db.put(key, bytes(600_000))
    async with db.watch(end="e") as changes, db.mirror("") as mirror:
        await db.delete_range(start="")

        await mirror.changed()
        assert not mirror
        assert [each.ends_revision for each in await take(changes, 4)] == [False, False, False, True]


@pytest.mark.promise("A watch never skips a change silently")
@story()
async def test_compaction_ends_a_watch_but_not_a_mirror(cluster: LocalCluster, db: Client) -> None:
    topology = await db._topology("limit")
    await topology.each(lambda shard: topology.write(shard, LimitHistory(1)))
    async with db.watch() as changes, db.mirror("") as mirror:
        await asyncio.gather(*(db.put(key, key) for key in "abcd"))

        with pytest.raises(aegis.Compacted):
            await anext(changes)
        while len(mirror) < 4:
            await mirror.changed()
        assert mirror["d"] == b"d"


@story()
async def test_a_mirror_has_stopped_when_its_block_ends(cluster: LocalCluster, db: Client) -> None:
    async with db.mirror("") as mirror:
        assert mirror.is_current

    assert not mirror.is_current


@story()
async def test_watch_from_a_compacted_cursor_raises_before_its_block(cluster: LocalCluster, db: Client) -> None:
    topology = await db._topology("limit")
    async with db.watch() as changes:
        await topology.each(lambda shard: topology.write(shard, LimitHistory(1)))
    for key in "abcd":
        await db.put(key, key)

    with pytest.raises(aegis.Compacted):
        async with db.watch(since=changes.cursor):
            pass


@story()
async def test_mirror_reports_a_change_only_once(cluster: LocalCluster, db: Client) -> None:
    async with db.mirror("") as mirror:
        await db.put("a", "")

        assert [await mirror.changed(timeout=0.2) for _ in range(2)] == [True, False]


@story(shards=2)
async def test_ttls_are_set_read_and_extended(cluster: LocalCluster, db: Client) -> None:
    await db.put("a", "1", ttl=1e5)
    await db.cas("b", "1", expect_version=0, ttl=1e5)
    await db.batch().put("c", "1", ttl=1e5).commit()
    await db.touch("a", 1e6)

    assert [await db.ttl(key) for key in "abc"] == pytest.approx([1e6, 1e5, 1e5], rel=0.1)
    assert await db.touch("a", None)
    assert (await db.ttl("a"), await db.ttl("x"), await db.touch("x", 1)) == (inf, None, 0)


@story(shards=3)
async def test_scan_for_an_export_yields_the_pages_of_all_shards_in_order(cluster: LocalCluster, db: Client) -> None:
    keys = [b"%02d" % number for number in range(20)]
    await asyncio.gather(*[db.put(key, "", ttl=3600) for key in keys])

    with patch.object(lease_requests, "Select", partial(Select, limit=2)):
        scan = lease_requests.scan_unleased(await db._topology("export"), None, db.scan(), Counter())

        assert [item.key async for item, _ in scan] == keys


@story()
async def test_wait_for_overdue_keys_ends_one_timeout_after_the_last_progress(
    cluster: LocalCluster, db: Client
) -> None:
    topology, now = await db._topology("open", 1), asyncio.get_running_loop().time
    stalls_at = now() + 3

    async def report(*arguments: Any) -> Any:
        return SimpleNamespace(next_expiry_ms=1, header=SimpleNamespace(now_ms=2, revision=min(now(), stalls_at)))

    with patch.object(type(topology), "ask", report):
        await lease_requests.wait_expired(topology)

    assert now() == pytest.approx(stalls_at + 1, abs=0.1)


@pytest.mark.promise("Leaving a `with` block releases its lock or lease")
@story(3)
async def test_lock_survives_a_failover_but_raises_lease_lost_in_an_outage(cluster: LocalCluster, db: Client) -> None:
    with pytest.raises(aegis.LeaseLost, match="no renewal"):  # noqa: PT012
        async with db.lock("job", ttl=2) as first:
            cluster.partition([cluster.leader])
            await asyncio.sleep(3)
            await db.batch().fence(first).put("k", "1").commit()
            cluster.partition(["n1"], ["n2"])
            await asyncio.Event().wait()
    cluster.heal()

    async with db.lock("job") as second:
        assert second.token > first.token
        with pytest.raises(aegis.LeaseLost):
            await db.batch().fence(first).put("k", "2").commit()
    assert (await db.get("k")).value == b"1"


@pytest.mark.long
@story(3)
async def test_lease_without_keys_is_lost_in_an_outage_of_its_only_group(cluster: LocalCluster, db: Client) -> None:
    with pytest.raises(aegis.LeaseLost, match="no renewal"):  # noqa: PT012
        async with db.lease(ttl=2):
            cluster.partition(["n1"], ["n2"])
            await asyncio.sleep(3)


@pytest.mark.long
@story(shards=2)
async def test_lock_is_fifo_and_abandoned_waiters_leave_no_keys(cluster: LocalCluster, db: Client) -> None:
    lock, order, tasks = db.lock("job"), [], []

    async def work(number: int) -> None:
        async with lock:
            order.append(number)

    async with lock:
        for number in range(4):
            tasks.append(asyncio.create_task(work(number)))
            await asyncio.sleep(0.1)
        tasks[1].cancel()
        for timeout in (0, 0.2):
            with pytest.raises(aegis.NotAcquired):
                await db.lock("job", timeout=timeout).__aenter__()
        assert not order
    await asyncio.wait(tasks)

    assert (order, await db.count()) == ([0, 2, 3], 0)


@story()
async def test_lock_is_acquired_if_its_write_precedes_the_lease_grant(cluster: LocalCluster, db: Client) -> None:
    cover = aegis.Lease._grant_for_key

    async def late(lease: aegis.Lease, key: bytes) -> None:
        await asyncio.sleep(0.1)
        await cover(lease, key)

    with patch.object(aegis.Lease, "_grant_for_key", late):
        async with db.lock("job") as held:
            assert await db.batch().fence(held).put("k", "1").commit()


@pytest.mark.long
@story()
async def test_client_uses_the_contended_path_only_while_a_lock_has_waiters(cluster: LocalCluster, db: Client) -> None:
    async def acquire(times: int) -> None:
        for _ in range(times):
            async with db.lock("job"):
                await asyncio.sleep(0.1)

    with patch.object(Recipe, "acquire", autospec=True, side_effect=Recipe.acquire) as recipe:
        await asyncio.gather(*[acquire(3) for _ in range(4)])
        await acquire(1)

    *shared, alone = [call.kwargs["is_contended"] for call in recipe.call_args_list]
    assert (shared[0], shared[-1], alone) == (False, True, False)


@pytest.mark.long
@story()
async def test_election_hands_over_to_a_known_successor_in_one_revision(cluster: LocalCluster, db: Client) -> None:
    election, tasks, tokens = db.election("job"), [], []

    async def lead(name: str) -> None:
        async with election.campaign(name) as held:
            assert await db.batch().fence(held).put("by", name).commit()
            tokens.append(held.token)

    async with election.campaign("a"), db.watch("locks/{job}/holder/0") as changes:
        for name in "bcd":
            tasks.append(asyncio.create_task(lead(name)))
            await asyncio.sleep(0.1)
        cursor = changes.cursor
    await asyncio.gather(*tasks)

    async with db.watch(since=cursor) as changes:
        seen = await take(changes, 6)
    assert [each.value for each in seen] == [None, b"b", None, b"c", b"d", None], "only c has seen a successor"
    assert tokens == [each.version for each in seen if each.value]


@pytest.mark.long
@story(3)
async def test_watch_stays_prompt_after_a_leader_change(cluster: LocalCluster, db: Client) -> None:
    writer, now = cluster.client(), asyncio.get_running_loop().time
    async with db.watch("a") as changes:
        await writer.put("a", "0")
        await anext(changes)
        await Cluster(writer).transfer()
        for _ in range(3):
            await writer.put("a", "1")
            written_at = now()
            await anext(changes)
            delay = now() - written_at
            await asyncio.sleep(0.107)

    assert delay < 0.001


@story()
async def test_semaphore_enforces_its_stored_slot_count(cluster: LocalCluster, db: Client) -> None:
    async with db.semaphore("s", 2), db.semaphore("s", 2):
        with pytest.raises(aegis.NotAcquired):
            await db.semaphore("s", 2, timeout=0).__aenter__()
        with pytest.raises(aegis.InvalidArgument, match="has 2 slots, not 3"):
            await db.semaphore("s", 3).__aenter__()


@pytest.mark.long
@story(shards=2)
async def test_semaphore_keeps_its_slot_count_only_while_it_is_in_use(cluster: LocalCluster, db: Client) -> None:
    async with cluster.client().semaphore("s", 2):
        async with db.semaphore("s", 2):
            with pytest.raises(aegis.NotAcquired):
                await db.semaphore("s", 2, timeout=1).__aenter__()
        assert (await db.get("locks/{s}/slots")).value == b"2"

    assert await db.count() == 0
    with pytest.raises(ZeroDivisionError):
        async with db.semaphore("s", 3):
            raise ZeroDivisionError
    assert await db.count() == 0


@story()
async def test_semaphore_counts_the_holders_of_an_earlier_release(cluster: LocalCluster, db: Client) -> None:
    size = await db.put("locks/{s}/slots", "2")  # such a client stores this first, and never deletes it
    async with db.lease() as lease:
        await db.put("locks/{s}/holder/0", "", lease=lease)
        with pytest.raises(aegis.InvalidArgument, match="has 2 slots, not 3"):
            await db.semaphore("s", 3).__aenter__()

        async with db.semaphore("s", 2):
            with pytest.raises(aegis.NotAcquired):
                await db.semaphore("s", 2, timeout=0).__aenter__()
        assert (await db.get("locks/{s}/slots")).version == size

    async with db.semaphore("s", 2):
        pass
    assert await db.count() == 0


@story()
async def test_closing_a_client_ends_its_leadership_and_watches(cluster: LocalCluster, db: Client) -> None:
    leaders = cluster.client().election("e").observe()
    assert await anext(leaders) is None
    waiting = asyncio.ensure_future(anext(db.watch("quiet")))

    with pytest.raises(aegis.LeaseLost, match="closed"):  # noqa: PT012
        async with db.election("e", ttl=1).campaign("me") as held:
            assert await anext(leaders) == await db.election("e").leader() == (b"me", held.token)
            await db.close()

    assert await anext(leaders) is None
    with pytest.raises(aegis.Unavailable, match="closed"):
        await waiting


@story()
async def test_closing_a_watch_ends_its_iteration_at_once(cluster: LocalCluster, db: Client) -> None:
    for seconds in (0, 1):  # during the start, and during a poll
        changes = db.watch("a")
        waiting = asyncio.ensure_future(anext(changes, "ended"))
        await asyncio.sleep(seconds)

        await changes.close()

        assert await asyncio.wait_for(waiting, 0.5) == "ended"


@story()
async def test_mirror_raises_once_its_user_is_removed(cluster: LocalCluster, db: Client) -> None:
    admin = cluster.client(token=await db.add_user("root", "admin"))
    await admin.put("cfg/a", "1", ttl=3600)

    async with cluster.client(token=await admin.add_user("app", "read")).mirror("cfg/") as config:
        await admin.remove_user("app")

        with pytest.raises(aegis.errors.Unauthenticated):
            await config.changed()
        with pytest.raises(aegis.errors.Unauthenticated):
            config.get("cfg/a")
        assert not config.is_current


@story()
async def test_lease_mirror_and_watch_are_unusable_before_their_block(cluster: LocalCluster, db: Client) -> None:
    for use in (lambda: db.put("a", "", lease=db.lease()), lambda: len(db.mirror("a")), lambda: db.watch("a").cursor):
        with pytest.raises(aegis.InvalidArgument, match="has not started: enter its block first"):
            await use()


@story()
async def test_lease_mirror_and_watch_refuse_a_second_block(cluster: LocalCluster, db: Client) -> None:
    for name, manager in {"lease": db.lease(), "mirror": db.mirror("a"), "watch": db.watch("a")}.items():
        async with manager:
            pass

        with pytest.raises(aegis.InvalidArgument, match=rf"call {name}\(\) again"):
            await manager.__aenter__()


@story()
async def test_bad_arguments_of_watches_locks_and_guards_are_named(cluster: LocalCluster, db: Client) -> None:
    async with db.watch("a") as changes:
        cursor = changes.cursor

    for call, message in [
        (lambda: db.watch("a", prefix="b"), "key= can't be combined"),
        (lambda: db.watch(start="a", end="a"), "is empty: give an end"),
        (lambda: db.watch(prefix="a", start="b"), "is empty within the prefix"),
        (lambda: db.watch(since=cursor, initial=True), "give initial or since"),
        (lambda: db.lock("a", timeout=-1), "0 to try once"),
        (lambda: db.lock("a", timeout="1"), "0 to try once"),
        (lambda: db.batch().put("a", "", ttl=1, lease=7), "both a ttl and a lease"),
        (lambda: db.batch().fence(db.lock("a")), "give a held lock"),
    ]:
        with pytest.raises(aegis.InvalidArgument, match=message):
            call()


@story()
async def test_invalid_ttl_lease_and_cursor_arguments_are_rejected(cluster: LocalCluster, db: Client) -> None:
    for name, value in [*(("ttl", each) for each in (0, -1, inf, "5", True)), ("lease", 0), ("lease", "x")]:
        with pytest.raises(aegis.InvalidArgument, match=f"{name} = "):
            await db.put("k", "v", **{name: value})
    with pytest.raises(aegis.LeaseLost):
        await db.put("k", "v", lease=7)
    async with db.watch("k") as changes:
        for cursor in (7, "é", *(changes.cursor[:length] for length in range(len(changes.cursor)))):
            with pytest.raises(aegis.InvalidArgument, match="not a cursor"):
                db.watch(since=cursor)
        with pytest.raises(aegis.InvalidArgument, match="another range"):
            db.watch("j", since=changes.cursor)


@story()
async def test_unused_semaphore_accepts_another_number_of_slots(cluster: LocalCluster, db: Client) -> None:
    await db.put("locks/{s}/notes", "of the program")
    for slots, is_contended in (3, False), (1, False), (1, True):
        await db.put("locks/{s}/slots", "2")  # its last holder has died
        lock = db.semaphore("s", slots, timeout=1)
        lock._contended.extend([b"locks/{s}/"] * is_contended)

        async with lock:
            with pytest.raises(aegis.InvalidArgument, match=r"3 slots, not 2|held as a lock"):
                await db.semaphore("s", 2).__aenter__()

        assert await db.count() == 1


@pytest.mark.long
@story()
async def test_semaphore_with_only_a_waiter_refuses_another_number_of_slots(cluster: LocalCluster, db: Client) -> None:
    await db.batch().put("locks/{s}/slots", "2").put("locks/{s}/waiting/1", "").commit()

    with pytest.raises(aegis.InvalidArgument, match="has 2 slots, not 3"):
        await db.semaphore("s", 3).__aenter__()
