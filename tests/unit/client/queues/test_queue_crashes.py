"""A job that crashes its process becomes a dead letter alone."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest

from aegis_replication import LocalCluster, NodeFailed, sync
from aegis_replication._client.queues import suspects
from aegis_replication.state_machine.limits import KeyValueLimits
from tests.support import variants
from tests.support.interruptions import SteppedThreads
from tests.support.queue_stories import LAYOUTS, _nodes_in_virtual_time, _virtual_wall_clock, now, story  # noqa: F401
from tests.support.virtual_time import run


async def queue_of_suspects(db):
    """Return a queue of three jobs whose first claims have lapsed, and whose next attempt is the last."""
    queue = db.queue("q", int, visibility=1, attempts=2)
    for number in range(3):
        await queue.put(number)
        await queue.get()
    await asyncio.sleep(2)
    return queue


def get_in_another_task(queue, timeout):
    return asyncio.create_task(queue.get(timeout=timeout))


async def run_process(cluster, done, *, attempts, crash_seconds, queue_count, client_count):
    """Run 8 workers until a broken job crashes them, or no job is left. Return whether they have crashed."""
    clients = [cluster.client() for _ in range(client_count)]
    crashed = asyncio.Event()

    async def work(number):
        queue = clients[number % client_count].queue(f"q{number % queue_count}", str, visibility=3, attempts=attempts)
        async for job in queue:
            async with job:
                if job.value.startswith("broken"):
                    if crash_seconds:
                        await asyncio.sleep(crash_seconds)
                    crashed.set()
                    for client in clients:
                        client._exchange.refuse(lambda: NodeFailed("the process has crashed"))
                    await asyncio.Event().wait()
                await asyncio.sleep(2 * crash_seconds + 0.1)
                done.append(job.value)

    workers = [asyncio.create_task(work(number)) for number in range(8)]
    observer = cluster.client()
    while not crashed.is_set() and any([await observer.count(prefix=f"queues/{{q{n}}}/job/") for n in range(2)]):
        with suppress(TimeoutError):
            await asyncio.wait_for(crashed.wait(), 1)
    for worker in workers:
        worker.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    for client in *clients, observer:
        await client.close()
    return crashed.is_set()


@pytest.mark.promise("A job that crashes its process")
@variants.quick("defaults", "two attempts")
@pytest.mark.parametrize(
    ("attempts", "crash_seconds", "queue_count", "client_count", "broken"),
    [
        (5, 0.2, 1, 1, [3]),
        (2, 0.2, 1, 1, [3]),
        (3, 0, 1, 1, [0]),
        (3, 5, 1, 1, [3]),
        (3, 0, 2, 8, [3]),
        (5, 0.2, 1, 1, [3, 9]),
    ],
    ids=["defaults", "two attempts", "at once", "long jobs", "two queues and many clients", "two broken jobs"],
)
def test_only_the_broken_jobs_become_dead_letters(attempts, crash_seconds, queue_count, client_count, broken):
    values = [f"broken {number}" if number in broken else f"healthy {number}" for number in range(12)]
    options = {"attempts": attempts, "crash_seconds": crash_seconds, "client_count": client_count}

    async def main():
        async with LocalCluster(1, seed=1) as cluster, asyncio.timeout(2_000):
            queues = [cluster.client().queue(f"q{number}", str) for number in range(queue_count)]
            for number, value in enumerate(values):
                await queues[number % queue_count].put(value)
            done, crashes = [], 0

            while await run_process(cluster, done, queue_count=queue_count, **options):
                crashes += 1

            dead = [(each.value, each.attempts) for queue in queues async for each in queue.dead_letters()]
            assert sorted(dead) == [(values[number], attempts) for number in broken]
            assert {*done} == {each for each in values if each.startswith("healthy")}
            assert crashes <= attempts * len(broken)

    run(main())


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_jobs_of_a_killed_worker_run_together_until_their_last_attempt(cluster, db):
    queue = db.queue("q", int, visibility=10, attempts=3)
    for number in range(3):
        await queue.put(number)
    for attempt in 1, 2:
        jobs = [await queue.get(timeout=0) for _ in range(3)]
        assert [job.attempt for job in jobs] == [attempt] * 3
        await asyncio.sleep(11)

    for number in range(3):
        job = await get_in_another_task(queue, 1)
        await queue.put(9)
        fresh = await queue.get(timeout=0)

        assert (job.value, job.attempt, fresh.value, await queue.get(timeout=0.2)) == (number, 3, 9, None)
        await job.ack()
        await fresh.ack()


@pytest.mark.long
@story()
async def test_task_does_not_wait_for_a_suspect_whose_block_it_has_entered(cluster, db):
    queue = await queue_of_suspects(db)

    async with db.transaction():
        async with await queue.get(timeout=0) as outer, await queue.get(timeout=0) as inner:
            pass
        before_commit = await queue.get(timeout=0)

    assert [job.attempt for job in (outer, inner, before_commit)] == [2] * 3


@pytest.mark.long
@story()
async def test_thread_does_not_wait_for_a_suspect_whose_block_it_has_entered(cluster, db):
    def work():
        with next(queue), next(queue):
            return queue.get(timeout=0)

    with SteppedThreads() as threads:
        queue = sync.Queue(await queue_of_suspects(db), threads)

        assert (await threads.run(work)).attempt == 2


@pytest.mark.long
@story()
async def test_suspects_that_one_task_hands_to_others_run_one_at_a_time(cluster, db):
    queue, running, counts = await queue_of_suspects(db), set(), []

    async def handle(job):
        await asyncio.sleep(0.05)
        async with job:
            running.add(job)
            await asyncio.sleep(5)
            counts.append(len(running))
            running.remove(job)

    async with asyncio.TaskGroup() as group:
        for _ in range(3):
            group.create_task(handle(await queue.get()))

    assert counts == [1, 1, 1]


@story()
async def test_suspect_waits_for_another_only_for_a_limited_time(cluster, db):
    queue = await queue_of_suspects(db)

    with patch.object(suspects, "ALONE_SECONDS_MAX", 5):
        async with await queue.get():
            inner = [await get_in_another_task(queue, seconds) for seconds in (4, 3)]

    assert [job and job.attempt for job in inner] == [None, 2]


@story()
async def test_suspects_wait_for_their_turn_without_writes_or_pauses(cluster, db):
    queue, count = db.queue("q", int, visibility=100, attempts=2), 20
    for number in range(count):
        await queue.put(number)
        await queue.get()
    await asyncio.sleep(101)
    began, first_version, ends = now(), await db.put("mark", ""), []

    async def work():
        async for job in queue:
            async with job:
                await asyncio.sleep(2)
            ends.append(round(now() - began))

    workers = [asyncio.create_task(work()) for _ in range(4)]
    await asyncio.sleep(2 * count + 1)

    assert ends == [*range(2, 2 * count + 1, 2)]
    assert await db.put("mark", "") - first_version <= 5 * count
    for worker in workers:
        worker.cancel()
    await asyncio.wait(workers)


@story()
async def test_closing_client_releases_the_suspects_that_wait_in_it(cluster, db):
    await queue_of_suspects(db)
    queue = (deployed := cluster.client()).queue("q", int, visibility=600, attempts=2)
    async with await queue.get():
        assert await get_in_another_task(queue, 1) is None

    await deployed.close()

    assert (await db.queue("q", int).stats()).waiting == 2


@story()
async def test_last_attempts_of_jobs_that_have_raised_run_together(cluster, db):
    queue = db.queue("q", int, attempts=2)
    for number in range(2):
        await queue.put(number)
    for job in [await queue.get() for _ in range(2)]:
        await job.retry(delay=0)

    assert [job.attempt for job in [await get_in_another_task(queue, 0) for _ in range(2)]] == [2, 2]


@story()
async def test_last_attempt_counts_only_if_a_worker_has_begun_it(cluster, db):
    queue = db.queue("q", int, visibility=1, attempts=2)
    await queue.put(1)
    for _ in range(3):  # each process crashes before `get` returns
        await queue._settings.claimer.get(None)

    assert (await queue.get(timeout=5)).attempt == 2
    assert await queue.get(timeout=5) is None
    assert [each.attempts async for each in queue.dead_letters()] == [2]


@pytest.mark.long
@story()
async def test_transaction_retries_and_buries_a_job_at_the_size_limit(cluster, db):
    queue = db.queue("q", str, backoff=0)
    await queue.put("x" * (KeyValueLimits().value_bytes - 26), id="a")

    async with db.transaction() as tx:
        await queue.within(tx).retry(await queue.get(timeout=1))
    async with db.transaction() as tx:
        await queue.within(tx).bury(await queue.get(timeout=1), "it has failed twice")

    assert [each.attempts async for each in queue.dead_letters()] == [2]


@story()
async def test_job_at_the_size_limit_runs_only_as_often_as_its_attempts_allow(cluster, db):
    queue = db.queue("q", str, visibility=1, attempts=2)
    await queue.put("x" * (KeyValueLimits().value_bytes - 26), id="a")

    jobs = [await queue.get(timeout=5) for _ in range(3)]

    assert [job and job.attempt for job in jobs] == [1, 2, None]
    assert [each.attempts async for each in queue.dead_letters()] == [2]
