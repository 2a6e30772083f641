"""Watches and mirrors depend only on their own range, follow the leader and outlast outages, in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import Client, Cluster, LocalCluster
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication._client.rpc.replicas import Replicas
from aegis_replication._keys.coordination.trimmed import Trimmed
from aegis_replication.state_machine.coordination import LimitHistory
from tests.support import variants
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

ONE_RANGE = aegis.Sharding("range", 1, replication_factor=3)
NODES = ("n1", "n2", "n3")


def story(test: Callable[[LocalCluster, Client], Awaitable[None]]) -> Callable[..., None]:
    """Run `test` on three nodes, with and without shards."""

    async def main(shards: aegis.Sharding | None) -> None:
        async with LocalCluster(3, seed=1, shards=shards) as cluster, asyncio.timeout(200):
            await test(cluster, cluster.client())

    @pytest.mark.parametrize("shards", [None, ONE_RANGE], ids=["plain", "shards"])
    def run_story(shards: aegis.Sharding | None) -> None:
        run(main(shards))

    return run_story


def now() -> float:
    return asyncio.get_running_loop().time()


@contextmanager
def muting() -> Iterator[set[str]]:
    """Yield a set of nodes whose replies are dropped on the connections that clients open in the block."""
    muted, dial = set[str](), LocalDialer.dial

    async def muting_dial(dialer: LocalDialer, address: str, *, on_replies: Any, **options: Any) -> Any:
        return await dial(
            dialer, address, on_replies=lambda packets: address in muted or on_replies(packets), **options
        )

    with patch.object(LocalDialer, "dial", muting_dial):
        yield muted


async def leader_of(db: Client) -> str:
    await db.put("other", "")
    topology = await db._topology("leader")
    return topology.group(topology.shards()[0]).router.leader_address


async def limit_history(db: Client, rows: int = 160) -> None:
    topology = await db._topology("limit")
    await topology.each(lambda shard: topology.write(shard, LimitHistory(rows)))


async def flood(db: Client) -> None:
    batch = db.batch()
    for number in range(200):
        batch.put(f"cache/{number}", "")
    await batch.commit()
    await db.delete_range(prefix="cache/")


@pytest.mark.long
@story
async def test_slow_watcher_misses_nothing_despite_unrelated_writes_and_failover(
    cluster: LocalCluster, db: Client
) -> None:
    await limit_history(db)
    async with db.watch("level") as changes:
        cursor = changes.cursor
        for value in "12":
            await db.put("level", value)
            await flood(db)
        await cluster.kill(await leader_of(db))
        await db.put("level", "3")

        async with db.watch(since=cursor) as resumed:
            for watch in (changes, resumed):
                assert [(await anext(watch)).value for _ in range(3)] == [b"1", b"2", b"3"]


@pytest.mark.long
def test_both_shards_of_a_split_remember_which_changes_were_compacted() -> None:
    async def main() -> None:
        async with LocalCluster(3, seed=1, shards=ONE_RANGE) as cluster, asyncio.timeout(60):
            await limit_history(db := cluster.client())
            async with db.watch(start="d") as changes, db.watch(prefix="cache/") as flooded:
                await db.batch().put("e", "1").put("x", "1").commit()
                await flood(db)
                await Cluster(db).split(2, at="m")
                await db.batch().put("e", "2").put("x", "2").commit()

                seen = [await anext(changes) for _ in range(4)]
                assert sorted(each.key + each.value for each in seen) == [b"e1", b"e2", b"x1", b"x2"]
                with pytest.raises(aegis.Compacted):
                    await anext(flooded)

    run(main())


@pytest.mark.long
@story
async def test_watch_checks_with_the_leader_if_a_follower_reports_compacted(cluster: LocalCluster, db: Client) -> None:
    await limit_history(db)
    async with db.watch("level") as changes:
        await db.put("level", "1")
        await flood(db)
        await asyncio.sleep(1)
        topology = await db._topology("leader")
        group = topology.group(topology.shards()[0])
        db._dispatcher.polls._polls_of(group).leader = next(
            node for node in NODES if node != group.router.leader_address
        )

        with patch.object(Trimmed, "has_lost", side_effect=[True, False]) as has_lost:
            assert ((await anext(changes)).value, has_lost.call_count) == (b"1", 2)


@pytest.mark.long
@story
async def test_client_finds_the_new_leader_after_a_follower_reports_compacted(
    cluster: LocalCluster, db: Client
) -> None:
    await limit_history(db)
    async with (idle := cluster.client()).watch("level") as changes:
        topology = await idle._topology("leader")
        group = topology.group(topology.shards()[0])
        await db.put("level", "1")
        await flood(db)
        await cluster.kill(killed := await leader_of(db))
        leader = await leader_of(db)
        await asyncio.sleep(1)
        idle._dispatcher.polls._polls_of(group).leader = next(node for node in NODES if node not in (killed, leader))

        with patch.object(Trimmed, "has_lost", side_effect=[True, False]):
            assert (await asyncio.wait_for(anext(changes), 0.1)).value == b"1"


@pytest.mark.long
@story
async def test_multi_page_revision_arrives_over_a_slow_link(cluster: LocalCluster, db: Client) -> None:
    dial, call_later = LocalDialer.dial, asyncio.get_running_loop().call_later

    async def slow_dial(dialer: LocalDialer, address: str, *, on_replies: Any, **options: Any) -> Any:
        def delay(packets: Any) -> None:
            call_later(sum(map(len, packets)) / 500_000, on_replies, packets)

        return await dial(dialer, address, on_replies=delay, **options)

    for number in range(6):
        await db.put(f"file/{number}", bytes(400_000))
    with patch.object(LocalDialer, "dial", slow_dial):
        async with cluster.client().watch(prefix="file/") as changes:
            await db.delete_range(prefix="file/")

            assert [(await anext(changes)).key for _ in range(6)] == [b"file/%d" % number for number in range(6)]


@pytest.mark.long
@story
async def test_watch_only_client_fails_over_from_a_frozen_leader(cluster: LocalCluster, db: Client) -> None:
    with muting() as muted:
        async with cluster.client().watch("level") as changes:
            for idle_seconds in (0.01, 1, 7):
                leader, waiting = await leader_of(db), asyncio.ensure_future(anext(changes))
                await asyncio.sleep(idle_seconds)
                muted.add(leader)
                cluster.partition([leader])

                await db.put("level", "1")

                await asyncio.wait_for(waiting, 0.5)
                muted.clear()
                cluster.heal()
                await asyncio.sleep(1)


@pytest.mark.long
@story
async def test_watch_without_timeout_and_mirror_survive_an_outage(cluster: LocalCluster, db: Client) -> None:
    async with db.watch("level") as changes, db.mirror("level", timeout=60) as mirror:
        waiting = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(1)
        for node in NODES:
            await cluster.kill(node)

        await asyncio.sleep(3)
        assert not mirror.is_current
        await asyncio.sleep(30)
        for node in NODES:
            await cluster.start(node)
        await db.put("level", "1")

        assert (await waiting).value == b"1"
        await mirror.changed()
        assert (mirror["level"], mirror.is_current) == (b"1", True)


@pytest.mark.long
@story
async def test_watch_times_out_when_all_nodes_are_silent(cluster: LocalCluster, db: Client) -> None:
    with muting() as muted:
        async with (db := cluster.client()).watch("level", timeout=4) as changes, db.mirror("level") as mirror:
            await asyncio.sleep(0.1)
            muted.update(NODES)

            for start in (lambda: anext(changes), db.watch(timeout=4).__aenter__, db.mirror("", timeout=4).__aenter__):
                with pytest.raises(aegis.Unavailable):
                    await asyncio.wait_for(start(), 4.6)
                await asyncio.sleep(0.5)
                assert not mirror.is_current


@variants.quick("shards")
@story
async def test_mirror_retries_its_initial_load_until_the_timeout(cluster: LocalCluster, db: Client) -> None:
    await db.put("level", "1")
    advance, failures = aegis.Watch._advance, iter(range(20))

    async def compacted_at_first(watch: aegis.Watch) -> None:
        if next(failures, None) is not None:
            raise aegis.Compacted("the keys have changed")
        await advance(watch)

    with patch.object(aegis.Watch, "_advance", compacted_at_first):
        with pytest.raises(aegis.Unavailable, match="within 1 s"):
            await db.mirror("level", timeout=1).__aenter__()
        async with db.mirror("level") as mirror:
            assert mirror["level"] == b"1"


@pytest.mark.long
@story
async def test_cancelled_watch_and_mirror_stop_polling(cluster: LocalCluster, db: Client) -> None:
    async def follow() -> None:
        async with db.mirror("level"), db.watch("level") as changes:
            await anext(changes)

    await db.put("other", "")
    for seconds, iterations in [*((0, count) for count in range(40)), (0.3, 0), (6, 0)]:
        task = asyncio.create_task(follow())
        for pause in (seconds, *[0] * iterations):
            await asyncio.sleep(pause)
        task.cancel()
        await asyncio.wait([task])
    await asyncio.sleep(0.2)

    with patch.object(Replicas, "read") as ask:
        await asyncio.sleep(12)
    assert (ask.call_count, db._dispatcher.polls._pending, sum(db._dispatcher.polls._open.values())) == (0, {}, 0)


@pytest.mark.long
@story
async def test_lock_waiter_and_observer_fail_over_from_a_frozen_leader(cluster: LocalCluster, db: Client) -> None:
    with muting() as muted:
        observed = cluster.client().election("job").observe()
        async with db.election("job").campaign("first"):
            await anext(observed)
            campaign = cluster.client().election("job").campaign("second")
            waiting = asyncio.gather(campaign.__aenter__(), anext(observed))
            await asyncio.sleep(1)
            muted.add(leader := await leader_of(db))
            cluster.partition([leader])

        held, _ = await asyncio.wait_for(waiting, 0.5)
        assert held.is_valid
        await campaign.__aexit__(None, None, None)
        await observed.aclose()
