"""A transfer happens exactly once in each nesting of a job with other blocks, whatever fails at whichever point."""

import asyncio
import logging
from contextlib import suppress
from contextvars import Context
from itertools import combinations, permutations

import pytest

import aegis_replication as aegis
from aegis_replication import LocalCluster
from tests.support.queue_stories import LAYOUTS, _nodes_in_virtual_time, _virtual_wall_clock  # noqa: F401
from tests.support.variants import long
from tests.support.virtual_time import run

OTHERS = ("lock", "lease", "timeout", "group")
FAULTS = ("error", "stray", "cancel", "conflict")


def nestings(others):
    """Return each order of a job, a transaction, and so many other blocks, the outermost first."""
    sets = [("job", tx, *rest) for tx in ("transaction", "transact") for rest in combinations(OTHERS, others)]
    return [order for blocks in sets for order in permutations(blocks)]


class Transfer:
    """One delivery of a job that moves a unit between two keys, with `fault` at the point with the number `point`."""

    def __init__(self, db, queue, job, *, is_atomic, fault=None, point=-1):
        self.db, self.queue, self.job, self.is_atomic = db, queue, job, is_atomic
        self.fault, self.points_left = fault, point
        self.tx = self.worker = None
        self.has_failed_in_both = False  # in the blocks of the job and of the transaction
        self.depth = 0

    async def run(self, nesting):
        self.worker = asyncio.create_task(self.enter(nesting))
        await asyncio.wait([self.worker])
        with suppress(LookupError, asyncio.CancelledError, aegis.Conflict, aegis.TransactionEnded, ExceptionGroup):
            self.worker.result()

    async def point(self):
        self.points_left -= 1
        if self.points_left != -1:
            return
        if self.fault == "conflict":
            await asyncio.create_task(self.db.increment("from", 0), context=Context())  # as another program would
            return
        self.has_failed_in_both = self.depth == 2
        if self.fault == "cancel":
            self.worker.cancel()
            await asyncio.sleep(1)
        raise LookupError if self.fault == "error" else asyncio.CancelledError

    async def inside(self, rest, tx=None, *, counts=False):
        self.tx = tx or self.tx
        self.depth += counts
        try:
            await self.point()
            await self.enter(rest)
            await self.point()
        finally:
            self.depth -= counts

    async def enter(self, nesting):
        match nesting:
            case []:
                await self.tx.increment("from", -1)
                await self.point()
                await self.tx.increment("to")
                if self.is_atomic:
                    await self.queue.within(self.tx).ack(self.job)
            case ["job", *rest]:
                async with self.job:
                    await self.inside(rest, counts=True)
            case ["transaction", *rest]:
                async with self.db.transaction() as tx:
                    await self.inside(rest, tx, counts=True)
            case ["transact", *rest]:
                await self.db.transact(lambda tx: self.inside(rest, tx, counts=True))
            case ["group", *rest]:
                async with asyncio.TaskGroup() as group:
                    child = group.create_task(self.inside(rest))
                child.result()  # a group ignores the CancelledError of a child
            case [name, *rest]:
                blocks = {
                    "lock": lambda: self.db.lock("l"),
                    "lease": self.db.lease,
                    "timeout": lambda: asyncio.timeout(9),
                }
                async with blocks[name]():
                    await self.inside(rest)


async def transfer(db, nesting, is_atomic, fault, point):
    """Run one job to its end, with a fault in its first delivery. Return whether the point exists."""
    queue, case = db.queue("q", int, visibility=1, backoff=0), (nesting, is_atomic, fault, point)
    await db.batch().put("from", "0").put("to", "0").commit()
    await queue.put(1)

    first = Transfer(db, queue, await queue.get(), is_atomic=is_atomic, fault=fault, point=point)
    await first.run(nesting)
    taken, given = [int(each.value) for each in await db.get_many(["from", "to"])]
    is_queued = bool(await db.count(prefix="queues/"))

    assert taken + given == 0, case
    assert given or is_queued, case
    assert not (given and (first.has_failed_in_both or (is_atomic and is_queued))), case
    assert not is_queued or first.points_left < 0, case
    if is_queued:
        await Transfer(db, queue, await queue.get(), is_atomic=is_atomic).run(nesting)
        assert (int((await db.get("to")).value), await db.count()) == (given + 1, 2), case
    return first.points_left < 0


@pytest.mark.parametrize(
    ("others", "step", "layout"),
    [(0, 1, "one group"), *long((1, 7, "one group"), (0, 1, "hash"), (1, 1, "one group"), (2, 7, "one group"))],
)
def test_job_and_its_writes_commit_together_in_every_nesting(others, step, layout, caplog):
    caplog.set_level(logging.CRITICAL, "aegis.queue")

    async def main():
        async with LocalCluster(1, seed=1, **LAYOUTS[layout]) as cluster:
            db = cluster.client()
            cases = [(n, atomic, fault) for n in nestings(others) for atomic in (True, False) for fault in FAULTS]
            for case in cases[::step]:
                point = 0
                while await transfer(db, *case, point):
                    point += 1
                assert point >= 2 * len(case[0]) + 1

    run(main())
