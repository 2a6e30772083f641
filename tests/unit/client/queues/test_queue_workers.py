"""Tests of a job's block: valid claims, failures, stopping workers, and what is logged."""

import asyncio
from contextlib import AsyncExitStack, suppress
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication import ClaimLost, DeadLetter
from aegis_replication._client.queues import job as job_module
from tests.support.queue_stories import LAYOUTS, _nodes_in_virtual_time, _virtual_wall_clock, now, story  # noqa: F401

LOG: list[str] = []


@pytest.fixture(autouse=True)
def _recorded_log(caplog, monkeypatch):
    LOG.clear()
    monkeypatch.setattr(
        caplog.handler, "emit", lambda record: record.name == "aegis.queue" and LOG.append(record.getMessage())
    )


def logged(text):
    return sum(text in line for line in LOG)


async def letters(queue):
    return [each async for each in queue.dead_letters()]


async def work_slowly(queue):
    async for job in queue:
        async with job:
            await asyncio.sleep(1_000)


async def cancel(task):
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()


@story()
async def test_block_does_not_start_for_a_job_that_was_taken_over_or_has_ended(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)
    late, current = await queue.get(), await queue.get()
    await current.ack()

    for job, why in [(late, "taken over.*call extend"), (late, "taken over"), (current, "already acknowledged")]:
        with pytest.raises(ClaimLost, match=why):
            await job.__aenter__()
    assert (late.lost.is_set(), current.lost.is_set()) == (True, False)


@story()
async def test_block_acknowledges_a_job_whose_earlier_transaction_was_rolled_back(cluster, db):
    queue = db.queue("q", int, visibility=1, attempts=1)
    await queue.put(1)
    job = await queue.get()
    with suppress(LookupError):
        async with db.transaction() as tx:
            await queue.within(tx).ack(job)
            raise LookupError

    async with job:
        pass

    assert (await queue.get(timeout=5), await letters(queue)) == (None, [])


@story()
async def test_block_renews_a_lapsed_claim_that_nobody_has_taken(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)
    job = await queue.get()
    await asyncio.sleep(5)

    async with job:
        taken = await queue.get(timeout=0)

    assert (taken, await db.count()) == (None, 0)


@pytest.mark.long
@story(3)
async def test_block_does_not_start_if_an_old_claim_cannot_be_renewed(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)
    job = await queue.get()
    cluster.partition(["n1"], ["n2"], ["n3"])
    await asyncio.sleep(1)

    with pytest.raises(ClaimLost, match="couldn't be extended"):
        await job.__aenter__()
    cluster.heal()

    async with job:
        pass
    assert await db.count() == 0


@pytest.mark.long
@story()
async def test_get_skips_a_job_that_was_taken_over_while_its_reply_waited(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)
    claimer = queue._settings.claimer
    get = claimer.get

    async def get_and_stall(seconds):
        claimer.get = get
        delivery = await get(seconds)
        await (await queue.get()).ack()
        return delivery

    claimer.get = get_and_stall

    assert await queue.get(timeout=10) is None


@story()
async def test_block_learns_that_its_claim_is_lost(cluster, db):
    queue = db.queue("q", int, visibility=3)
    await queue.put(1)

    async with await queue.get() as job:
        await db.delete_range(prefix="queues/")
        await asyncio.wait_for(job.lost.wait(), 2)

    assert (job.lost.is_set(), logged("continues without a claim"), logged("with block")) == (True, 1, 0)


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_extend_keeps_a_claim_without_a_block(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)
    job, began = await queue.get(), now()

    await job.extend(20)
    assert await queue.get(timeout=15) is None
    await job.extend()

    assert ((await queue.get()).attempt, round(now() - began)) == (2, 35)
    with pytest.raises(ClaimLost):
        await job.extend()
    with pytest.raises(aegis.InvalidArgument, match="visibility = "):
        await job.extend(0)


@story()
async def test_block_keeps_a_claim_that_extend_has_shortened(cluster, db):
    queue = db.queue("q", int, visibility=100)
    await queue.put(1)

    async with await queue.get() as job:
        await job.extend(1)
        taken_over = await queue.get(timeout=3)

    assert taken_over is None


@story()
async def test_extend_raises_unavailable_if_the_client_closes(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)
    job = await queue.get()
    with patch.object(db._dispatcher, "write", lambda *_, **__: asyncio.Event().wait()):
        extension = asyncio.create_task(job.extend())
        await asyncio.sleep(1)

    await db.close()

    await asyncio.wait([extension])
    assert not extension.cancelled()
    with pytest.raises(aegis.Unavailable, match="closed during its extension"):
        extension.result()


@story()
async def test_job_that_get_cannot_extend_after_a_stall_keeps_its_attempt(cluster, db):
    queue = db.queue("q", int, visibility=4)
    await queue.put(1)
    claimer = queue._settings.claimer
    get = claimer.get

    async def get_and_stall(seconds):
        claimer.get = get
        delivery = await get(seconds)
        await asyncio.sleep(3)
        return delivery

    claimer.get = get_and_stall

    with patch.object(aegis.Job, "_extend", side_effect=aegis.Unavailable("no leader")) as extend:
        job = await queue.get()

    assert (extend.call_count, job.attempt) == (1, 1)


@story()
async def test_get_ends_at_its_timeout_among_undecodable_jobs(cluster, db):
    queue, write = db.queue("q", int, attempts=1), db._dispatcher.write
    for text in "abcdef":
        await db.queue("q", str).put(text)

    async def write_slowly(*arguments, **options):
        await asyncio.sleep(0.4)
        return await write(*arguments, **options)

    with patch.object(db._dispatcher, "write", write_slowly):
        assert await queue.get(timeout=1) is None

    assert len(await letters(queue)) == 3


@pytest.mark.long
@story(layouts={"small values": {"value_bytes": 1024}})
async def test_job_at_the_size_limit_is_extended_returned_and_retried(cluster, db):
    queue = db.queue("q", str, visibility=1, backoff=0)
    for size in range(1024, 0, -1):
        with suppress(aegis.LimitExceeded):
            await queue.put("x" * size, id="a")
            break
    worker = asyncio.create_task(work_slowly(queue))
    await asyncio.sleep(1)

    assert await queue.get(timeout=5) is None
    await cancel(worker)
    async with await queue.get(timeout=0):
        raise LookupError
    assert (await queue.get(timeout=1)).attempt == 2


@story()
async def test_exception_group_stops_the_worker_only_if_a_member_does(cluster, db):
    queue = db.queue("q", int, backoff=0)
    await queue.put(1)

    async with await queue.get():
        raise BaseExceptionGroup("stray", [asyncio.CancelledError(), OSError()])
    with pytest.raises(BaseExceptionGroup, match="stop"):
        async with await queue.get():
            raise BaseExceptionGroup("stop", [KeyboardInterrupt(), OSError()])

    assert (await queue.get(timeout=0)).attempt == 2


@story()
async def test_cancellation_requested_just_before_a_block_stops_the_worker(cluster, db):
    queue = db.queue("q", int, attempts=1)
    await queue.put(1)

    async def work():
        job = await queue.get()
        asyncio.current_task().cancel()
        async with job:
            await asyncio.sleep(1)

    await asyncio.wait([worker := asyncio.create_task(work())])

    assert worker.cancelled()
    assert await letters(queue) == []


@story()
async def test_finished_block_does_not_keep_its_task(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)

    async with await queue.get():
        assert asyncio.current_task() in job_module._BLOCKS

    assert asyncio.current_task() not in job_module._BLOCKS


@story()
async def test_cancellation_between_a_block_and_its_commit_returns_the_job(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)
    has_left = asyncio.Event()

    async def work():
        async with db.transaction() as tx:
            async with await queue.get():
                await tx.put("done", "1")
            has_left.set()
            await asyncio.sleep(1_000)

    worker = asyncio.create_task(work())
    await has_left.wait()
    await cancel(worker)

    assert (await queue.get(timeout=0)).attempt == 1


@story()
async def test_error_between_a_block_and_its_commit_is_logged_and_lets_the_claim_lapse(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)

    with suppress(KeyError):
        async with db.transaction() as tx:
            async with await queue.get():
                await tx.put("done", "1")
            raise KeyError(17)

    assert logged("stays claimed, because its transaction has raised KeyError: 17") == 1
    assert await queue.get(timeout=0) is None
    assert (await queue.get(timeout=5)).attempt == 2


@story()
async def test_failed_transaction_logs_nothing_about_a_job_that_was_acknowledged_without_it(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)
    await queue.put(2)

    with suppress(KeyError):
        async with db.transaction():
            async with await queue.get() as job:
                pass
            await job.ack()
            raise KeyError(17)
    async with db.transaction() as tx, await queue.get() as job:
        await job.ack()
        await tx.rollback()

    assert LOG == []
    assert await db.count() == 0


@story()
async def test_ended_job_refuses_a_block_at_once_during_an_outage(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)
    await (job := await queue.get()).ack()

    with (
        patch.object(type(job), "_read_clock", side_effect=aegis.Unavailable("no leader")),
        pytest.raises(ClaimLost, match="already acknowledged"),
    ):
        await job.__aenter__()


@story()
async def test_stray_cancelled_error_fails_the_attempt_and_not_the_worker(cluster, db):
    queue = db.queue("q", int, attempts=2, backoff=0)
    await queue.put(1, id="a")
    asyncio.current_task().cancel()  # an earlier cancellation that was never withdrawn
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)

    while job := await queue.get(timeout=1):
        async with job:
            raise asyncio.CancelledError

    assert await letters(queue) == [DeadLetter("a", 1, 2, "CancelledError")]


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_cancelled_workers_use_no_attempt_however_often(cluster, db):
    queue = db.queue("q", int, attempts=1)
    await queue.put(1, id="a")

    for _ in range(10):
        async with cluster.client() as deployed:
            worker = asyncio.create_task(work_slowly(deployed.queue("q", int, attempts=1)))
            await asyncio.sleep(1)
            await cancel(worker)

    assert ((await queue.get(timeout=0)).attempt, logged("returns to the queue")) == (1, 10)
    assert await queue.put(2, id="a") is None


@story()
async def test_closing_the_client_during_a_block_uses_no_attempt_and_keeps_the_claim(cluster, db):
    queue, deployed = db.queue("q", int, attempts=1), cluster.client()
    await queue.put(1)
    worker = asyncio.create_task(work_slowly(deployed.queue("q", int, attempts=1)))
    await asyncio.sleep(1)

    await deployed.close()
    await cancel(worker)

    assert await queue.get(timeout=20) is None
    assert (await queue.get(timeout=20)).attempt == 1


@story()
async def test_job_that_always_exceeds_a_timeout_around_its_block_becomes_a_dead_letter(cluster, db):
    queue, runs = db.queue("q", int, attempts=2, backoff=0), 0
    await queue.put(1)

    while job := await queue.get(timeout=5):
        with suppress(TimeoutError):
            async with asyncio.timeout(1), job:
                runs += 1
                await asyncio.sleep(2)

    (letter,) = await letters(queue)
    assert (runs, "timeout" in letter.error) == (4, True)


@story()
async def test_job_that_stops_each_worker_lets_other_jobs_pass(cluster, db):
    queue, seen = db.queue("q", str), []
    await queue.put("fatal")
    await queue.put("plain")

    for _ in range(4):
        with suppress(KeyboardInterrupt):
            async with await queue.get() as job:
                seen.append(job.value)
                if job.value == "fatal":
                    raise KeyboardInterrupt

    assert (seen, logged("happened 3 times")) == (["fatal"] * 3 + ["plain"], 1)


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_postponed_job_keeps_its_attempt_and_id(cluster, db):
    queue, began = db.queue("q", int, attempts=1), now()
    await queue.put(1, id="a")

    for is_in_transaction in (False, True, False):
        async with await queue.get() as job:
            await (
                db.transact(lambda tx: queue.within(tx).postpone(job, 60)) if is_in_transaction else job.postpone(60)
            )

    assert ((await queue.get()).attempt, round(now() - began), await queue.put(2, id="a")) == (1, 180, None)
    assert LOG == []


@pytest.mark.long
@story(layouts=LAYOUTS)
async def test_buried_job_is_a_dead_letter_at_once_and_is_logged_when_that_commits(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1, id="a")
    await queue.put(2, id="b")
    first, second = await queue.get(), await queue.get()

    with pytest.raises(aegis.InvalidArgument, match="error = "):
        await first.bury(None)
    await first.bury("no such customer")
    for commits in (False, True):
        async with db.transaction() as tx:
            await queue.within(tx).bury(second, LookupError("gone"))
            if not commits:
                await tx.rollback()

    assert await letters(queue) == [
        DeadLetter("a", 1, 1, "no such customer"),
        DeadLetter("b", 2, 1, "LookupError: gone"),
    ]
    assert (logged("is now a dead letter"), await db.count()) == (2, 2)


@story()
async def test_dead_letter_names_the_errors_of_a_task_group_and_is_logged_once(cluster, db):
    queue = db.queue("q", int, attempts=2, backoff=0)
    await queue.put(1)

    while job := await queue.get(timeout=1):
        async with job:
            raise ExceptionGroup("outer", [KeyError(17), ExceptionGroup("inner", [OSError("down"), OSError("down")])])

    assert [each.error for each in await letters(queue)] == ["KeyError: 17; OSError: down"]
    assert (logged("of 2 has failed"), logged("is now a dead letter")) == (2, 1)


@story()
async def test_job_is_retried_if_its_acknowledging_transaction_fails_inside_the_block(cluster, db):
    queue = db.queue("q", int, backoff=0)
    await queue.put(10)

    while job := await queue.get(timeout=1):
        async with job:
            with suppress(aegis.Conflict):
                async with db.transaction() as tx:
                    await tx.increment("total", job.value)
                    await queue.within(tx).ack(job)
                    if job.attempt == 1:
                        await db.put("total", "0")

    assert ((await db.get("total")).value, await db.count(), logged("did not commit")) == (b"10", 1, 1)


@story()
async def test_job_is_acknowledged_if_the_retry_of_its_transaction_has_nothing_to_do(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)

    async def work(tx):
        if not await tx.get("done"):
            await queue.within(tx).ack(job)
            await cluster.client().put("done", "1")

    async with await queue.get() as job:
        await db.transact(work)

    assert (await db.count(), LOG) == (1, [])


@story()
async def test_failed_job_keeps_the_other_jobs_of_its_transaction_from_being_acknowledged(cluster, db):
    queue = db.queue("q", int, backoff=0)
    for number in range(3):
        await queue.put(number)

    async def run(job):
        async with job:
            await tx.put(str(job.value), "done")
            await asyncio.sleep(job.value)
            assert job.value != 1

    async with db.transaction() as tx, asyncio.TaskGroup() as group:
        for job in [await queue.get() for _ in range(3)]:
            group.create_task(run(job))

    assert ((await queue.stats()).waiting, await db.count()) == (3, 3)


@story()
async def test_worker_that_was_started_in_a_finished_transaction_acknowledges_its_jobs(cluster, db):
    queue = db.queue("q", int)

    async def work():
        async with await queue.get():
            pass

    async with db.transaction() as tx:
        worker = asyncio.create_task(work())
        await tx.rollback()
    await queue.put(1)
    await worker

    assert await db.count() == 0


@pytest.mark.long
@story()
async def test_worker_waits_for_a_cluster_that_it_has_never_reached_and_logs_each_outage_once(cluster, db):
    queue = cluster.client(timeout=2).queue("q", int)

    for outages in (1, 2):
        await cluster.kill("n1")
        worker = asyncio.create_task(anext(queue))
        await asyncio.sleep(60)
        await cluster.start("n1")
        await db.queue("q", int).put(1)
        await (await worker).ack()

        assert (logged("waiting for the cluster"), logged("answers again")) == (outages, outages)
    assert logged("check the address") == 1


@story()
async def test_failure_in_a_batch_fails_each_job_that_is_not_acknowledged_yet(cluster, db):
    queue = db.queue("q", int, attempts=1)
    for number in range(4):
        await queue.put(number, id=str(number))

    async with AsyncExitStack() as stack:
        jobs = [await stack.enter_async_context(await queue.get()) for _ in range(4)]
        await jobs[1].ack()
        raise LookupError("gone")

    assert [(each.id, "LookupError: gone" in each.error) for each in await letters(queue)] == [
        ("0", True),
        ("2", True),
        ("3", True),
    ]


@story()
async def test_blocks_may_end_in_any_order_and_a_failure_in_another_task_spares_them(cluster, db):
    queue = db.queue("q", int, attempts=1)
    for number in range(4):
        await queue.put(number, id=str(number))

    async def fail():
        async with await queue.get():
            raise LookupError

    jobs = [await (await queue.get()).__aenter__() for _ in range(3)]
    await asyncio.create_task(fail())
    for position in (1, 0, 2):
        await jobs[position].__aexit__(None, None, None)

    assert ([each.id for each in await letters(queue)], await db.count()) == (["3"], 1)
    assert asyncio.current_task() not in job_module._BLOCKS


@story()
async def test_error_in_the_cleanup_of_a_cancelled_job_stops_the_worker_and_uses_no_attempt(cluster, db):
    queue = db.queue("q", int, attempts=1)
    await queue.put(1)

    async def work():
        async with await queue.get():
            try:
                await asyncio.sleep(100)
            finally:
                raise aegis.Unavailable("the cleanup has failed") from None

    worker = asyncio.create_task(work())
    await asyncio.sleep(1)
    worker.cancel()

    with pytest.raises(aegis.Unavailable):
        await worker
    assert (await queue.get(timeout=0)).attempt == 1


@pytest.mark.long
@story()
async def test_timeout_in_a_task_group_fails_the_attempt_and_not_the_worker(cluster, db):
    queue = db.queue("q", int, attempts=3, backoff=0)
    await queue.put(1)

    async def time_out():
        async with asyncio.timeout(1):
            await asyncio.sleep(2)

    while job := await queue.get(timeout=1):
        async with job, asyncio.TaskGroup() as group:
            group.create_task(time_out())

    assert [(each.attempts, each.error) for each in await letters(queue)] == [(3, "TimeoutError")]


@pytest.mark.long
@story()
async def test_extension_that_is_cancelled_at_any_moment_keeps_the_receipt(cluster, db):
    queue = db.queue("q", int)
    for steps in range(25):
        await queue.put(1)
        job = await queue.get()
        extension = asyncio.create_task(job.extend())
        for _ in range(steps):
            await asyncio.sleep(0)
        extension.cancel()
        await asyncio.wait([extension])

        await job.ack()
    assert not extension.cancelled()


@story()
async def test_claim_is_extended_until_the_transaction_around_the_block_has_committed(cluster, db):
    queue = db.queue("q", int, visibility=1)
    await queue.put(1)

    async with db.transaction():
        async with await queue.get():
            pass
        assert await queue.get(timeout=5) is None

    assert await db.count() == 0


@story()
async def test_commit_around_an_earlier_block_does_not_end_a_running_one(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)
    job = await queue.get()

    async with AsyncExitStack() as later_block:
        async with db.transaction():
            async with job:
                pass
            await later_block.enter_async_context(job)
        keys_in_block = await db.count()

    assert (keys_in_block, await db.count()) == (1, 0)


@story()
async def test_job_cannot_be_entered_inside_its_own_block(cluster, db):
    queue = db.queue("q", int, attempts=1)
    await queue.put(1)

    async with await queue.get() as job, job:
        pass

    [letter] = await letters(queue)
    assert "already in a with block" in letter.error


@story()
async def test_transaction_ends_a_job_only_once(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)
    job = await queue.get()

    async with db.transaction() as tx:
        await queue.within(tx).ack(job)
        with pytest.raises(aegis.InvalidArgument, match="end a job only once"):
            await queue.within(tx).retry(job)

    assert await db.count() == 0


@story()
async def test_job_keeps_its_attempt_if_all_tasks_of_its_client_are_cancelled_at_once(cluster, db):
    """That happens at the end of `asyncio.run`, for example after `sys.exit()` in a signal handler."""
    queue, deployed = db.queue("q", int, attempts=1), cluster.client()
    await queue.put(1)
    workers = [asyncio.create_task(work_slowly(deployed.queue("q", int, attempts=1))) for _ in range(2)]
    await asyncio.sleep(1)

    for task in (tasks := [*workers, *deployed._exchange._tasks]):
        task.cancel()
    await asyncio.wait(tasks)
    await deployed.close()

    assert (await queue.get(timeout=0)).attempt == 1


@story()
async def test_job_that_works_through_another_queue_does_not_fail_with_its_jobs(cluster, db):
    parents, children = db.queue("parents", int, attempts=1), db.queue("children", int, attempts=1)
    await parents.put(1)
    await children.put(1)

    async with await parents.get():
        while child := await children.get(timeout=0):
            async with child:
                raise LookupError

    assert (len(await letters(children)), await db.count()) == (1, 1)


@pytest.mark.long
@story(3)
async def test_jobs_that_end_during_an_outage_are_concluded_after_it(cluster, db):
    queue = db.queue("q", int, visibility=2, attempts=1)
    await queue.put(1, id="good")
    await queue.put(0, id="bad")

    async def work():
        async for job in queue:
            async with job:
                await asyncio.sleep(0.5 if job.value else 3)
                assert job.value

    workers = [asyncio.create_task(work()) for _ in range(3)]
    await asyncio.sleep(0.3)
    cluster.partition(["n1"], ["n2"], ["n3"])
    await asyncio.sleep(60)
    cluster.heal()
    await asyncio.sleep(30)

    assert [(each.id, each.error[:14]) for each in await letters(queue)] == [("bad", "AssertionError")]
    assert (await db.count(), logged("may run again:")) == (1, 0)
    for worker in workers:
        await cancel(worker)


@story()
async def test_timeout_in_the_cleanup_of_a_cancelled_job_stops_the_worker(cluster, db):
    queue = db.queue("q", int, attempts=1)
    await queue.put(1)

    async def work():
        async with await queue.get():
            try:
                await asyncio.sleep(100)
            finally:
                async with asyncio.timeout(1):
                    await asyncio.sleep(100)

    worker = asyncio.create_task(work())
    await asyncio.sleep(1)
    worker.cancel()

    with pytest.raises(TimeoutError):
        await worker
    assert (await queue.get(timeout=0)).attempt == 1


@story()
async def test_job_is_acknowledged_if_an_error_follows_the_commit_around_its_block(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1)

    with suppress(LookupError):
        async with db.transaction() as tx:
            async with await queue.get():
                await tx.put("done", "1")
            await tx.commit()
            raise LookupError

    assert [each.key for each in await db.list()] == [b"done"]
