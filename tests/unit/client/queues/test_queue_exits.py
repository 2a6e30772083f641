"""`sys.exit()` and converted cancellations in the job of an async worker."""

import asyncio
import sys

import pytest

from tests.support.queue_stories import _nodes_in_virtual_time, _virtual_wall_clock, story  # noqa: F401


@story()
async def test_exit_fails_the_job_only_with_catch_exit(cluster, db):
    await (queue := db.queue("q", int, attempts=1)).put(1)

    with pytest.raises(SystemExit):
        async with await queue.get():
            sys.exit(1)
    async with await db.queue("q", int, attempts=1, catch_exit=True).get():
        sys.exit(2)

    assert (await queue.stats()).dead == 1


async def convert_the_cancellation():
    try:
        await asyncio.sleep(100)
    except asyncio.CancelledError as error:
        raise OSError("interrupted") from error


async def convert_it_in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(convert_the_cancellation())


@story()
async def test_cancellation_that_a_job_turns_into_another_error_stops_the_worker(cluster, db):
    await (queue := db.queue("q", int, attempts=1)).put(1)

    async def work(steps):
        async with await queue.get():
            await steps()

    for steps in convert_the_cancellation, convert_it_in_a_group:
        worker = asyncio.create_task(work(steps))
        await asyncio.sleep(1)
        worker.cancel()

        # A TaskGroup that raises its errors also cancels its task again.
        with pytest.raises((OSError, ExceptionGroup, asyncio.CancelledError)):
            await worker
    assert (await queue.get(timeout=0)).attempt == 1


@story()
async def test_failure_in_a_task_group_stops_no_worker_although_the_cleanup_of_a_sibling_fails(cluster, db):
    await (queue := db.queue("q", int, attempts=1)).put(1)

    async def fail():
        await asyncio.sleep(1)
        raise ValueError

    async def work():
        async with await queue.get(), asyncio.TaskGroup() as group:
            group.create_task(convert_the_cancellation())
            group.create_task(fail())

    await asyncio.create_task(work())

    assert (await queue.stats()).dead == 1
