"""Tests of what an idle worker writes, and of one wait on several queues."""

import asyncio
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._client.queues.claimer import log
from aegis_replication._client.queues.wait import QueueWait
from tests.support.queue_stories import LAYOUTS, _nodes_in_virtual_time, _virtual_wall_clock, now, story  # noqa: F401


async def entries(db):
    return sum(group["last_index"] for group in (await db.status())[0].report["groups"].values())


def queues_of(db):
    return [db.queue(name, str) for name in "abcd"]  # with two shards, each has some


async def begin(wait):
    """Return the task of a `get` that has found no job, and waits."""
    task = asyncio.create_task(wait.get(None, waits=True))
    await asyncio.sleep(1)
    assert not task.done()
    return task


@story(layouts=LAYOUTS)
async def test_get_that_finds_no_job_logs_no_entry(cluster, db):
    queue = db.queue("q", int)
    await queue.put(1, delay=1_000)
    await queue.get(timeout=1)  # opens the sessions
    before = await entries(db)

    for timeout in (0, 0.0004, 0.001, 0.05, 1, 6):
        assert [await queue.get(timeout=timeout) for _ in range(3)] == [None] * 3

    assert await entries(db) == before


@story(3)
async def test_get_does_not_take_the_word_of_a_leader_that_is_cut_off(cluster, db):
    queue = cluster.client(timeout=0.1).queue("q", int)
    await queue.get(timeout=1)
    cluster.partition(*[[name] for name in cluster.nodes])
    await asyncio.sleep(0.2)

    with pytest.raises((aegis.Unavailable, aegis.DeadlineExceeded)):
        await queue.get(timeout=0)


@story(layouts=LAYOUTS)
async def test_idle_wait_logs_no_entry_and_wakes_for_each_queue(cluster, db):
    wait = QueueWait(queues := queues_of(db))
    for queue in queues:
        task, before = await begin(wait), await entries(db)
        await asyncio.sleep(6)
        assert await entries(db) == before

        await queue.put("job")
        put_at, (source, job) = now(), await task

        assert (source, job.value) == (queue, "job")
        assert now() - put_at < 0.05
        await job.ack()


@story(layouts=LAYOUTS)
async def test_queues_with_jobs_take_turns(cluster, db):
    wait = QueueWait(queues := queues_of(db))
    for name in "aaabbd":
        await queues["abcd".index(name)].put(name)

    assert [(await wait.get(None, waits=True))[1].value for _ in range(6)] == [*"abdaba"]
    assert await wait.get(None, waits=False) is None


@story(layouts=LAYOUTS)
async def test_jobs_that_arrive_together_keep_their_attempts(cluster, db):
    wait = QueueWait(queues := queues_of(db))
    task = await begin(wait)

    async with db.transaction() as tx:
        for queue in queues:
            await queue.within(tx).put("job")
    source, first = await task
    await asyncio.sleep(1)

    others = [await each.get(timeout=0) for each in queues_of(cluster.client())]
    assert [job and job.attempt for job in others] == [None if each is source else 1 for each in queues]
    assert first.attempt == 1


@story()
async def test_stop_ends_the_wait_and_leaves_no_claim_behind(cluster, db):
    for steps in range(40):  # the stop meets each stage of the delivery
        worker = cluster.client()
        task = await begin(wait := QueueWait(queues_of(worker)))
        put = asyncio.create_task(db.queue("b", str).put("job"))
        for _ in range(steps):
            await asyncio.sleep(0)

        wait.stop()
        found = await task
        assert found or not worker._exchange.calls, "the process could end before its claims are withdrawn"
        await put

        assert await wait.get(None, waits=True) is None
        assert (await db.queue("b", str).stats()).claimed == (found is not None)
        job = found[1] if found else await db.queue("b", str).get(timeout=0)
        assert job.attempt == 1
        await job.ack()
        await worker.close()


@story()
async def test_wait_logs_an_outage_and_a_stop_ends_it_meanwhile(cluster, db):
    task = await begin(wait := QueueWait(queues_of(db)))

    with patch.object(log, "warning") as warning:
        await cluster.stop(cluster.leader)
        await asyncio.sleep(31)
    wait.stop()

    assert await task is None
    assert "waiting for the cluster" in warning.call_args.args[0]


@story()
async def test_wait_raises_when_its_client_closes(cluster, db):
    task = await begin(QueueWait(queues_of(db)))

    await db.close()

    with pytest.raises(aegis.Unavailable, match="closed"):
        await task


@story()
async def test_empty_queues_do_not_slow_a_busy_one(cluster, db):
    wait = QueueWait(queues := queues_of(db))
    for _ in range(20):
        await queues[0].put("job")

    with patch.object(queues[1], "_get", wraps=queues[1]._get) as look:
        for _ in range(20):
            await (await wait.get(None, waits=True))[1].ack()

    assert look.call_count == 1
