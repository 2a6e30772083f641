"""The write that ends a job's block belongs to the client, which never hands out a job that it is running."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._client.queues.job import RETURNS_MAX
from tests.support.interruptions import Interrupted, SteppedThreads
from tests.support.queue_stories import LAYOUTS, _nodes_in_virtual_time, _virtual_wall_clock, now, story  # noqa: F401


async def work(queue, step):
    async for job in queue:
        async with job:
            await step(job)


async def stop(task):
    task.cancel()
    await asyncio.wait([task])


async def hang(job):
    await asyncio.sleep(10_000)


def extensions_stall():
    """Keep the claims of running jobs from being extended in the background, as a blocked event loop does."""
    return patch.object(aegis.Job, "_extend_again", lambda job: asyncio.sleep(0))


@story()
async def test_cancelled_worker_has_its_finished_job_acknowledged_after_an_outage(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)
    worker = asyncio.create_task(work(queue, lambda job: cluster.kill("n1")))
    await asyncio.sleep(5)

    await stop(worker)
    await asyncio.sleep(100)
    await cluster.start("n1")
    await asyncio.sleep(5)

    assert await db.count() == 0


@story()
async def test_close_waits_for_a_restarting_node_to_return_a_job(cluster, db):
    deployed = cluster.client()
    await db.queue("q", int).put(1)
    worker = asyncio.create_task(work(deployed.queue("q", int), hang))
    await asyncio.sleep(1)
    await cluster.kill("n1")

    await stop(worker)
    closing = asyncio.create_task(deployed.close())
    await asyncio.sleep(5)
    await cluster.start("n1")
    await closing

    assert (await db.queue("q", int).get(timeout=0)).attempt == 1


@story()
async def test_close_gives_up_an_unanswered_acknowledgement_at_the_timeout(cluster, db):
    deployed = cluster.client(timeout=7)
    await db.queue("q", int).put(1)
    worker = asyncio.create_task(work(deployed.queue("q", int), lambda job: cluster.kill("n1")))
    await asyncio.sleep(1)
    await stop(worker)
    began = now()

    await deployed.close()

    assert round(now() - began) == 7


@story()
async def test_close_repeats_an_acknowledgement_that_was_cancelled_with_all_tasks(cluster, db):
    deployed = cluster.client()
    await db.queue("q", int).put(1)
    worker = asyncio.create_task(work(deployed.queue("q", int), lambda job: cluster.kill("n1")))
    await asyncio.sleep(1)
    for task in worker, *deployed._dispatcher.queues.held_jobs._writes:
        await stop(task)
    await cluster.start("n1")

    await deployed.close()

    assert await db.count() == 0


@story(layouts=LAYOUTS)
async def test_block_takes_over_the_claim_with_which_its_client_gets_the_job_again(cluster, db):
    queue, runs = db.queue("q", int, visibility=1, attempts=2), []

    async def step(job):
        runs.append(job.value)
        await asyncio.sleep(10)
        if job.value == 1:
            await job.extend()
        elif job.value == 2:
            await db.transact(lambda tx: queue.within(tx).ack(job))

    for number in range(3):
        await queue.put(number)
    with extensions_stall():
        workers = [asyncio.create_task(work(queue, step)) for _ in range(5)]
        await asyncio.sleep(30)

    assert (runs, await db.count()) == ([0, 1, 2], 0)
    for worker in workers:
        await stop(worker)


@story()
async def test_acknowledgement_that_a_new_claim_of_its_client_overtakes_is_repeated(cluster, db):
    queue, write, delays = db.queue("q", int, visibility=1), db._dispatcher.write, iter([1.5])
    await queue.put(1)

    async def write_late(*arguments, **options):
        await asyncio.sleep(next(delays, 0))
        return await write(*arguments, **options)

    async with await queue.get():
        idle = asyncio.create_task(queue.get(timeout=10))
        db._dispatcher.write = write_late

    assert (await idle, await db.count()) == (None, 0)


@story()
async def test_job_whose_block_has_lost_its_claim_runs_again_only_after_that_block(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)

    with extensions_stall():
        async with await queue.get() as job:
            await cluster.client().queue("q", int, visibility=1).get()
            with pytest.raises(aegis.ClaimLost):
                await job.extend()
            assert await queue.get(timeout=20) is None

    assert (await queue.get(timeout=5)).attempt == 3


@story()
async def test_cancellation_at_the_entry_of_a_block_uses_no_attempt(cluster, db):
    queue = db.queue("q", int, attempts=1)
    await queue.put(1)

    async def enter():
        job = await queue.get()
        asyncio.current_task().cancel()
        await job.__aenter__()

    await asyncio.wait([asyncio.create_task(enter())])

    assert (await queue.get(timeout=0)).attempt == 1


@story()
async def test_blocking_worker_that_is_interrupted_before_its_block_uses_no_attempt(cluster, db):
    queue, get = db.queue("q", int, attempts=1), aegis.Queue._get
    await queue.put(1)

    async def get_and_interrupt(*arguments):
        job = await get(*arguments)
        running.cancel()
        return job

    def interrupt_entry():
        job = blocking.get()
        with patch.object(aegis.Job, "_enter", side_effect=Interrupted):
            job.__enter__()

    with SteppedThreads() as threads:
        blocking = sync.Queue(queue, threads)
        with patch.object(aegis.Queue, "_get", get_and_interrupt), pytest.raises(Interrupted):
            await (running := asyncio.create_task(threads.run(blocking.get)))
        with pytest.raises(Interrupted):
            await threads.run(interrupt_entry)

    assert (await queue.get(timeout=0)).attempt == 1


@story()
async def test_job_that_stops_each_worker_becomes_a_dead_letter(cluster, db):
    queue, runs = db.queue("q", int, attempts=2, backoff=0), 0
    await queue.put(1)

    while job := await queue.get(timeout=1):
        with suppress(SystemExit):
            async with job:
                runs += 1
                raise SystemExit

    [letter] = [each async for each in queue.dead_letters()]
    assert (runs, letter.error[:29]) == (RETURNS_MAX + 2, "SystemExit stopped its worker")


@story()
async def test_only_stops_in_a_row_that_a_job_can_cause_use_attempts(cluster, db):
    queue = db.queue("q", int, attempts=2, backoff=0)
    await queue.put(1)

    for error in [*[SystemExit] * RETURNS_MAX, LookupError, *[SystemExit] * RETURNS_MAX, *[KeyboardInterrupt] * 3]:
        with suppress(error):
            async with await queue.get(timeout=1):
                raise error

    assert (await queue.get(timeout=1)).attempt == 2


@story()
async def test_timeout_after_a_failed_task_group_fails_the_attempt_of_work_in_its_own_task(cluster, db):
    queue = db.queue("q", int, attempts=1)
    await queue.put(1)

    async def fail():
        await asyncio.sleep(0.1)
        raise LookupError

    async def send():
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(fail())
        await asyncio.sleep(100)

    async with await queue.get(), asyncio.timeout(1):
        await asyncio.create_task(send())

    assert [each.error async for each in queue.dead_letters()] == ["TimeoutError"]


@story()
async def test_dead_letter_names_a_lowered_number_of_attempts(cluster, db):
    before = db.queue("q", int, attempts=9, backoff=0)
    await before.put(1)
    for _ in range(3):
        async with await before.get():
            raise LookupError

    await db.queue("q", int, attempts=2).get(timeout=1)

    assert [each.error async for each in before.dead_letters()] == [
        "attempt 3 has failed, and the next worker had attempts=2; before that: LookupError"
    ]


@story()
async def test_job_that_fails_in_transact_is_not_entered_again_after_outdated_reads(cluster, db):
    async def handle(tx):
        async with job:
            await tx.get_many(["a", "b"])
            await cluster.client().increment("a")
            raise LookupError

    await (queue := db.queue("q", int)).put(1)
    job = await queue.get()

    await db.transact(handle)

    assert [each.attempts async for each in queue.jobs()] == [1]


@story()
async def test_closing_client_hands_out_no_job_and_refunds_one_that_is_entered_late(cluster, db):
    queue = (deployed := cluster.client()).queue("q", int)
    for number in range(3):
        await queue.put(number)
    running, late = await queue.get(), await queue.get()

    with suppress(aegis.Unusable):
        async with running:
            closing = asyncio.create_task(deployed.close())
            await asyncio.sleep(0)
            async with late:
                (outcome,) = await asyncio.gather(queue.get(), return_exceptions=True)
                await closing

    assert isinstance(outcome, aegis.Unusable)
    assert [each.attempts async for each in db.queue("q", int).jobs()] == [0, 0, 0]
