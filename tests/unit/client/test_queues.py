"""Tests of the client's work queues, with real nodes in virtual time."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from aegis_replication import ClaimLost, DeadLetter, LocalCluster, QueueStats
from aegis_replication._client.rpc.writer import Writer
from aegis_replication.state_machine.queues import Claim
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

EMPTY = QueueStats(0, 0, 0, None)
ONE_GROUP = {"one group": {}}
LAYOUTS = ONE_GROUP | {"hash": {"shards": 2}}


@dataclass
class Mail:
    to: str


@pytest.fixture(autouse=True)
def wall_clock(monkeypatch):
    """Make the nodes' wall clock follow virtual time, years away from the client's. A test can set its `offset`."""
    clock = SimpleNamespace(offset=10**9, time=lambda: clock.offset + now(), time_ns=lambda: int(clock.time() * 1e9))
    monkeypatch.setattr("aegis_replication._server.node.node.time", SimpleNamespace(**vars(time) | vars(clock)))
    return clock


def story(size=1, layouts=ONE_GROUP):
    """Run a test with a cluster and its client, once for each of `layouts`."""

    async def main(test, options):
        async with LocalCluster(size, seed=1, **options) as cluster, asyncio.timeout(2_000):
            await (db := cluster.client()).count()
            await test(cluster, db)

    def decorate(test):
        @pytest.mark.parametrize("layout", layouts)
        def run_story(layout):
            run(main(test, layouts[layout]))

        return run_story

    return decorate


def now():
    return asyncio.get_running_loop().time()


@contextmanager
def recorded_claims() -> Iterator[list[Claim]]:
    claims, write = [], Writer.write

    def record(self, command, *arguments):
        if isinstance(command, Claim):
            claims.append(command)
        return write(self, command, *arguments)

    with patch.object(Writer, "write", record):
        yield claims


async def drain(queue):
    values = []
    while job := await queue.get(timeout=0):
        values.append(job.value)
        await job.ack()
    return values


@story(layouts=LAYOUTS)
async def test_job_is_delivered_and_its_acknowledgement_leaves_no_key(cluster, db):
    mail = db.queue("mail", Mail)
    id = await mail.put(Mail("ada"))

    job = await mail.get()
    assert (job.value, job.id, job.attempt) == (Mail("ada"), id, 1)
    assert await mail.get(timeout=1) is None
    assert await mail.stats() == QueueStats(0, 1, 0, None)
    await job.ack()

    assert await db.count() == 0
    with pytest.raises(ClaimLost, match="already acknowledged"):
        await job.ack()


@story(layouts=LAYOUTS)
async def test_jobs_of_one_producer_keep_their_order(cluster, db):
    await asyncio.gather(*[db.queue("q", int).put(number) for number in range(20)])
    for number in range(20, 30):
        await asyncio.sleep(number % 2 * 6)
        await db.queue("q", int).put(number)

    assert await drain(db.queue("q", int)) == [*range(30)]


@story()
async def test_delayed_job_is_delivered_when_it_is_due(cluster, db):
    queue, began = db.queue("q", str), now()
    await queue.put("later", delay=20)
    await queue.put("now")

    assert await drain(queue) == ["now"]
    assert (await queue.get()).value == "later"
    assert 19.999 <= now() - began < 21


@story(layouts=LAYOUTS)
async def test_transaction_commits_its_writes_jobs_and_acknowledgements_together(cluster, db):
    queue = db.queue("q", str)
    await queue.put("first", id="a")
    job = await queue.get()

    for commits in (False, True):
        async with db.transaction() as tx:
            await tx.put("order", "1")
            await queue.within(tx).ack(job)
            assert await queue.within(tx).put("second", id="a") == "a"
            if not commits:
                await tx.rollback()
        assert bool(await db.get("order")) == commits
        assert await drain(queue) == ["second"] * commits
    assert await db.count() == 1


@story()
async def test_failing_job_is_retried_with_backoff_and_becomes_a_dead_letter(cluster, db):
    queue, times = db.queue("q", str, attempts=3, backoff=2), []
    await queue.put("x", id="a")

    while job := await queue.get(timeout=10):
        async with job:
            times.append(now())
            raise LookupError(f"attempt {job.attempt}")

    assert [round(each - times[0]) for each in times] == [0, 2, 6]
    assert [each async for each in queue.dead_letters()] == [DeadLetter("a", "x", 3, "LookupError: attempt 3")]
    assert await queue.retry_dead("a") == 1
    assert (await queue.get()).attempt == 1
