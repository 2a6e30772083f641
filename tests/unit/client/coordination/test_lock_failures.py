"""Tests of locks and leases with interrupted writes, changed keys and outages, in virtual time."""

import asyncio
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import Client, LocalCluster
from aegis_replication._client.coordination import lock, renewal
from aegis_replication._client.rpc.exchange import Exchange
from aegis_replication._client.rpc.polls import Polls
from tests.support import variants
from tests.support.fake_nodes import FakeCluster
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

NODES = ("n1", "n2", "n3")


def story(size: int = 1) -> Callable[..., Callable[..., None]]:
    """Run a test with and without shards."""

    async def main(test: Callable[[LocalCluster, Client], Awaitable[None]], options: dict[str, Any]) -> None:
        async with LocalCluster(size, seed=1, **options) as cluster, asyncio.timeout(200):
            await (db := cluster.client()).count()
            await test(cluster, db)

    def decorate(test: Callable[[LocalCluster, Client], Awaitable[None]]) -> Callable[..., None]:
        @pytest.mark.parametrize("options", [{}, {"shards": 2}], ids=["one group", "shards"])
        def run_story(options: dict[str, Any]) -> None:
            run(main(test, options))

        return run_story

    return decorate


def now() -> float:
    return asyncio.get_running_loop().time()


def isolate(cluster: LocalCluster) -> None:
    cluster.partition(*([name] for name in NODES))


async def enter(lock: aegis.Lock) -> None:
    async with lock:
        pass


@pytest.mark.long
@story(3)
async def test_write_interrupted_by_lease_loss_can_be_settled(cluster: LocalCluster, db: Client) -> None:
    other = cluster.client()
    await other.put("paid", "0")
    with pytest.raises(aegis.LeaseLost) as caught:  # noqa: PT012
        async with db.lock("outer", ttl=2), db.lock("inner", ttl=2):
            isolate(cluster)
            await other.increment("paid")
    cluster.heal()

    assert isinstance(caught.value, aegis.OutcomeUnknown)
    settled = await caught.value.settle()
    assert int((await db.get("paid")).value) == bool(settled) == (settled.result or 0)


@pytest.mark.long
@story()
async def test_lease_loss_does_not_report_an_unsent_write_as_unknown(cluster: LocalCluster, db: Client) -> None:
    leaderless = FakeCluster()
    leaderless.lead(None)

    with pytest.raises(aegis.LeaseLost) as caught:  # noqa: PT012
        async with leaderless.client() as other, db.lock("job", ttl=2):
            await cluster.kill("n1")
            await other.increment("paid")

    assert not isinstance(caught.value, aegis.OutcomeUnknown)


@variants.quick("shards")
@story(3)
async def test_several_interrupted_writes_are_settled_together(cluster: LocalCluster, db: Client) -> None:
    await asyncio.gather(*(db.put(key, "0") for key in "abc"))
    with pytest.raises(aegis.OutcomeUnknown, match="and 2 more") as caught:  # noqa: PT012
        async with db.lock("job", ttl=2):
            isolate(cluster)
            await asyncio.gather(*map(db.increment, "abc"))
    cluster.heal()

    settled = await caught.value.settle()
    assert sum(map(bool, settled.result)) == sum([int((await db.get(key)).value) for key in "abc"])


@pytest.mark.long
@story()
async def test_lease_loss_during_a_fenced_batch_reports_whether_it_was_applied(
    cluster: LocalCluster, db: Client
) -> None:
    async def lose(held: aegis.Held, steps: int) -> None:
        for _ in range(steps):
            await asyncio.sleep(0)
        held.lease._lose("test")

    paid = interrupted = 0
    for steps in range(60):
        try:
            async with db.lock("job") as held:
                losing = asyncio.create_task(lose(held, steps))
                await db.batch().fence(held).increment("a").increment("b").increment("c").commit()
                paid += 1
                await losing
        except aegis.OutcomeUnknown as error:
            paid, interrupted = paid + bool(await error.settle()), interrupted + 1
        except aegis.LeaseLost:
            pass
        assert [int(each.value) if each else 0 for each in await db.get_many([*"abc"])] == [paid] * 3, steps
    assert interrupted


@pytest.mark.long
@story()
async def test_holder_loses_the_lock_when_its_key_changes(cluster: LocalCluster, db: Client) -> None:
    for change in (db.delete, lambda key: db.put(key, "mine")):
        async with db.lock("other", ttl=3) as other:
            with pytest.raises(aegis.LeaseLost, match="deleted or overwritten"):  # noqa: PT012
                async with db.semaphore("job", 2, ttl=3) as held:
                    await change(held.key)
                    await asyncio.sleep(1.5)
            assert other.is_valid
            assert not held.is_valid


@story()
async def test_lease_loss_does_not_swallow_a_cancellation_at_the_end_of_its_block(
    cluster: LocalCluster, db: Client
) -> None:
    async def work() -> None:
        async with db.lease() as lease:
            lease._lose("test")
            task.cancel()

    task = asyncio.create_task(work())
    await asyncio.wait([task])

    assert task.cancelled()


@pytest.mark.long
@story()
async def test_lock_lost_at_the_end_of_its_block_raises_lease_lost(cluster: LocalCluster, db: Client) -> None:
    job = db.lock("job")
    with pytest.raises(aegis.LeaseLost):
        async with job:
            next(iter(job._holders.values())).lease._lose("test")


@variants.quick("shards")
@story()
async def test_block_that_stalls_the_loop_beyond_its_ttl_raises_lease_lost(cluster: LocalCluster, db: Client) -> None:
    with pytest.raises(aegis.LeaseLost, match="no renewal"):
        async with db.lock("job", ttl=2):
            asyncio.get_running_loop().now += 3


@pytest.mark.long
@story()
async def test_lease_is_renewed_three_times_per_ttl(cluster: LocalCluster, db: Client) -> None:
    with patch.object(renewal, "_renew", wraps=renewal._renew) as renew:
        async with db.lease(ttl=3) as lease:
            await db.put("a", "", lease=lease)
            await asyncio.sleep(3.3)

    assert renew.call_count == 3


@pytest.mark.long
@story()
async def test_leaving_the_block_of_an_inherited_lease_does_not_revoke_it(cluster: LocalCluster, db: Client) -> None:
    async with db.lease() as lease:
        await db.put("a", "", lease=lease)

        with patch.object(lease, "_process", os.getpid() + 1):
            await lease.__aexit__(None, None, None)

        assert lease.is_valid
        assert await db.get("a")


@pytest.mark.long
@story()
async def test_second_entry_of_a_lock_raises_and_keeps_it_held(cluster: LocalCluster, db: Client) -> None:
    async with (job := db.lock("job")) as held:
        with pytest.raises(aegis.InvalidArgument, match="not reentrant"):
            await enter(job)

        assert held.is_valid


@story()
async def test_single_try_whose_reply_is_lost_raises_unavailable_and_frees_the_lock(
    cluster: LocalCluster, db: Client
) -> None:
    write = db._write

    async def lose_reply(*arguments: Any, **options: Any) -> None:
        await write(*arguments, **options)
        raise aegis.OutcomeUnknown("batch", "no reply")

    with patch.object(db, "_write", lose_reply), pytest.raises(aegis.Unavailable, match=r"not acquired \(no reply\)"):
        await enter(db.lock("job", timeout=0))

    assert await db.count() == 0


@story()
async def test_lock_does_not_retry_a_write_that_the_cluster_rejects(cluster: LocalCluster, db: Client) -> None:
    with (
        patch.object(db, "_write", side_effect=aegis.errors.InvalidCommand("unknown command")) as write,
        pytest.raises(aegis.errors.InvalidCommand),
    ):
        await enter(db.lock("job"))

    assert write.call_count == 1


@pytest.mark.long
@story()
async def test_lock_and_observer_do_not_wait_for_a_cluster_that_was_never_reached(
    cluster: LocalCluster, db: Client
) -> None:
    newcomer = cluster.client(timeout=1)
    await cluster.kill("n1")

    with pytest.raises(aegis.Unavailable):
        await enter(newcomer.lock("job"))
    with pytest.raises(aegis.Unavailable):
        await anext(newcomer.election("job").observe())


@pytest.mark.long
@story(3)
async def test_election_candidates_and_observers_survive_an_outage(cluster: LocalCluster, db: Client) -> None:
    election = cluster.client(timeout=1).election("job", ttl=2)
    leaders, order = election.observe(), []

    async def lead(name: str, **options: float) -> None:
        async with election.campaign(name, **options):
            order.append(name)
            await asyncio.sleep(1)

    async with db.election("job", ttl=60).campaign("first"):
        await anext(leaders)
        tasks = [asyncio.ensure_future(anext(leaders))]
        for name, options in (("loses its place", {}), ("keeps its place", {"ttl": 60, "timeout": 100})):
            tasks.append(asyncio.create_task(lead(name, **options)))
            await asyncio.sleep(0.1)
        isolate(cluster)
        tasks.append(asyncio.create_task(lead("starts in the outage")))
        await asyncio.sleep(6)
        cluster.heal()
        await asyncio.sleep(3)
    await asyncio.gather(*tasks)

    assert (order[0], len(order)) == ("keeps its place", 3)


@pytest.mark.long
@story(3)
async def test_watch_polls_leaderless_replicas_at_a_limited_rate(cluster: LocalCluster, db: Client) -> None:
    polls, read = Counter[int](), Polls._read

    async def counted(*arguments: Any) -> bytes:
        polls[int(now() * 100)] += 1
        assert max(polls.values()) <= 6, "polls in 10 ms"
        return await read(*arguments)

    async with cluster.client(timeout=0.2).watch("a") as changes:
        with patch.object(Polls, "_read", counted):
            waiting = asyncio.ensure_future(anext(changes))
            await db.put("b", "1")
            for _ in range(2):
                isolate(cluster)
                await asyncio.sleep(0.9)
                cluster.heal()
                await db.put("b", "2")
            await db.put("a", "1")
            assert (await waiting).value == b"1"


@pytest.mark.long
@story(3)
async def test_timeout_and_cancellation_do_not_wait_for_lease_revocation(cluster: LocalCluster, db: Client) -> None:
    async def hold() -> None:
        async with asyncio.timeout(2), db.lock("job", ttl=600):
            await asyncio.Event().wait()

    began, tasks = now(), []
    for work in (hold(), enter(db.lock("job", ttl=600, timeout=2)), asyncio.wait_for(enter(db.lock("job")), 2)):
        tasks.append(asyncio.create_task(work))
        await asyncio.sleep(0.05)
    isolate(cluster)
    tasks.append(asyncio.create_task(enter(db.lock("free", ttl=600, timeout=2))))
    errors = await asyncio.gather(*tasks, return_exceptions=True)

    assert now() - began < 2.5
    assert all(isinstance(each, TimeoutError) for each in errors)
    assert [isinstance(each, aegis.Unavailable) for each in errors] == [False, False, False, True]
    await asyncio.sleep(db.timeout + 1)
    cluster.heal()
    await asyncio.sleep(3)
    assert await db.count() == 0


@pytest.mark.long
@story(3)
async def test_timeout_of_a_put_includes_the_grant_of_its_lease(cluster: LocalCluster, db: Client) -> None:
    async with db.lease(60) as lease:
        isolate(cluster)
        began = now()
        with pytest.raises((aegis.Unavailable, aegis.OutcomeUnknown)):
            await db.put("a", "1", lease=lease, timeout=1)
        assert now() - began < 1.1
        cluster.heal()


@pytest.mark.long
@story()
async def test_burst_on_a_semaphore_takes_few_requests(cluster: LocalCluster, db: Client) -> None:
    clients, tasks, all_inside = [db, cluster.client(), cluster.client()], 90, asyncio.Barrier(90)

    async def work(client: Client) -> None:
        async with client.semaphore("pool", tasks):
            await all_inside.wait()

    with patch.object(Exchange, "new_call", autospec=True, side_effect=Exchange.new_call) as new_call:
        await asyncio.gather(*(work(clients[number % 3]) for number in range(tasks)))

    kinds = [type(call.args[3]).__name__ for call in new_call.call_args_list]
    assert kinds.count("Batch") < 4 * tasks
    assert kinds.count("str") < tasks, "the reads are shared"


@variants.quick("shards")
@story()
async def test_context_manager_releases_its_own_semaphore_slot_from_any_task(cluster: LocalCluster, db: Client) -> None:
    semaphore = db.semaphore("pool", 2)

    @asynccontextmanager
    async def request() -> AsyncIterator[aegis.Held]:
        async with semaphore as held:
            yield held

    first, second = request(), request()
    theirs, ours = await asyncio.create_task(first.__aenter__()), await second.__aenter__()
    await first.__aexit__(None, None, None)

    assert (theirs.is_valid, ours.is_valid) == (False, True)
    await asyncio.create_task(second.__aexit__(None, None, None))
    assert await db.count(prefix="locks/{pool}/holder/") == 0


@variants.quick("shards")
@story()
async def test_ambiguous_semaphore_exit_warns_and_the_last_exit_releases_all(cluster: LocalCluster, db: Client) -> None:
    semaphore = db.semaphore("pool", 2)
    holders = await asyncio.gather(semaphore.__aenter__(), semaphore.__aenter__())

    with patch.object(lock.log, "warning") as warn:
        await semaphore.__aexit__(None, None, None)
    message, *arguments = warn.call_args.args
    assert "any of 2 blocks, whose slots stay held" in message % tuple(arguments)
    assert all(each.is_valid for each in holders)
    await semaphore.__aexit__(None, None, None)

    assert await db.count(prefix="locks/{pool}/holder/") == 0


@variants.quick("shards")
@story()
async def test_exit_stack_releases_its_own_slot_in_a_task_that_holds_another(cluster: LocalCluster, db: Client) -> None:
    semaphore, first, second = db.semaphore("pool", 2), AsyncExitStack(), AsyncExitStack()
    theirs = await asyncio.create_task(first.enter_async_context(semaphore))
    ours = await second.enter_async_context(semaphore)

    await first.pop_all().aclose()

    assert (theirs.is_valid, ours.is_valid) == (False, True)
    await second.aclose()

    assert await db.count(prefix="locks/{pool}/holder/") == 0


@pytest.mark.long
@story()
async def test_explicit_exit_keeps_the_slot_of_an_exit_stack_in_its_task(cluster: LocalCluster, db: Client) -> None:
    semaphore = db.semaphore("pool", 2)
    await asyncio.create_task(semaphore.__aenter__())

    async with AsyncExitStack() as stack:
        ours = await stack.enter_async_context(semaphore)
        await semaphore.__aexit__(None, None, None)
        assert ours.is_valid

    assert await db.count(prefix="locks/{pool}/holder/") == 0


@pytest.mark.long
@story()
async def test_task_that_leaves_and_enters_within_its_block_keeps_other_slots(
    cluster: LocalCluster, db: Client
) -> None:
    semaphore = db.semaphore("pool", 2)
    theirs = await asyncio.create_task(semaphore.__aenter__())

    async with semaphore as first:
        await semaphore.__aexit__(None, None, None)
        second = await semaphore.__aenter__()
        assert (theirs.is_valid, first.is_valid, second.is_valid) == (True, False, True)

    assert (theirs.is_valid, second.is_valid) == (True, False)


@pytest.mark.long
@story()
async def test_pushed_exit_does_not_release_the_slot_of_a_later_entry(cluster: LocalCluster, db: Client) -> None:
    semaphore = db.semaphore("pool", 2)

    async with AsyncExitStack() as stack:
        ours = await semaphore.__aenter__()
        stack.push_async_exit(semaphore.__aexit__)
        theirs = await asyncio.create_task(semaphore.__aenter__())

    assert (theirs.is_valid, ours.is_valid) == (True, False)
