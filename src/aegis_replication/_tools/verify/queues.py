"""The workload "queue": producers enqueue numbered jobs for worker processes that are paused and killed.

No job may be lost, invented or delivered twice under one attempt, and each must take effect once.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, Literal, TypeAlias

import msgspec

from aegis_replication._client.client import Client
from aegis_replication._client.queues.queue import Queue
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.verify.register import PAUSE_SECONDS_MAX
from aegis_replication._tools.verify.workers import WorkerPool, Workload, WorkloadSetup, emit_event, run_worker
from aegis_replication.errors import ClaimLost, DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

PutOutcome: TypeAlias = Literal["accepted", "failed", "unknown"]
_BACKLOG_MAX: Final = 100
COUNTER_PREFIX: Final = "done/"
VISIBILITY_SECONDS: Final = 0.5  # shorter than most pauses


class JobEvent(msgspec.Struct, frozen=True, gc=False):
    """A step of a worker. "committed" and "refused" are outcomes of an acknowledgement, and "started" has no job."""

    kind: Literal["started", "delivered", "committed", "refused"]
    job: int = 0
    attempt: int = 0


def find_violations(
    puts: Mapping[int, PutOutcome], events: Sequence[JobEvent], writes: Mapping[tuple[int, ...], int] | None
) -> Iterator[str]:
    """Yield the violations. `writes` has the final count of each job and attempt, or is None if jobs remain queued."""
    deliveries = Counter((each.job, each.attempt) for each in events if each.kind == "delivered")
    for (job, attempt), count in deliveries.items():
        if puts.get(job, "failed") == "failed":
            yield f"invented job: {job} was delivered, but never enqueued"
        if count > 1:
            yield f"duplicate delivery: attempt {attempt} of job {job} was delivered {count} times"
    if writes is None:
        return
    last_attempts, totals = dict(sorted(deliveries)), Counter[int]()
    for (job, attempt), count in writes.items():
        totals[job] += count
        if attempt != last_attempts.get(job):
            yield f"stale acknowledgement: attempt {attempt} of job {job} wrote, but wasn't its last delivery"
    for job, outcome in puts.items():
        if totals[job] > 1:
            yield f"repeated write: job {job} took effect {totals[job]} times"
        elif outcome == "accepted" and not totals[job]:
            yield f"lost job: {job} was accepted, but never took effect"
    for each in events:
        count = writes.get((each.job, each.attempt), 0)
        if (each.kind == "committed" and not count) or (each.kind == "refused" and count):
            yield f"wrong outcome: attempt {each.attempt} of job {each.job} was {each.kind}, but has {count} writes"


class QueueWorkload(Workload[JobEvent]):
    """Each queue has one producer and at least one worker."""

    def __init__(self, setup: WorkloadSetup) -> None:
        super().__init__(setup)
        self._names = [f"queue{number}" for number in range(min(setup.keys, setup.clients))]
        workers = [
            self._make_worker(__name__, f"consumer{number}", JobEvent, lambda _, name=name: name)
            for number, name in enumerate((self._names * setup.clients)[: setup.clients], 1)
        ]
        self.crew = WorkerPool(workers, self._random)
        self._puts: dict[int, PutOutcome] = {}
        self._writes: dict[tuple[int, ...], int] | None = None

    async def run(self) -> None:
        """Enqueue jobs and disturb the workers until the run ends."""
        async with asyncio.TaskGroup() as group:
            for name in self._names:
                group.create_task(self._produce(self._database.queue(name, int), Random(f"{self._setup.seed}/{name}")))
            await super().run()

    async def check(self, seconds: float) -> None:
        """Wait until the queues are empty, stop the workers, and read the counters."""

        async def are_empty() -> bool:
            """Return whether no job is waiting or claimed."""
            found = [await self._database.queue(name, int).stats() for name in self._names]
            return not any(each.waiting or each.claimed for each in found)

        is_drained = await wait_until(are_empty, seconds=seconds)
        await self.crew.kill()
        if not is_drained:
            self._liveness_failures.append(f"jobs are still queued {seconds:.0f} s after healing")
            return
        counters = self._database.scan(prefix=COUNTER_PREFIX)
        self._writes = {tuple(map(int, each.key.split(b"/")[1:])): int(each.value) async for each in counters}

    def counts(self) -> dict[str, Any]:
        """Return the numbers of accepted jobs, deliveries and refused acknowledgements."""
        kinds = Counter(each.kind for worker in self.crew.workers for each in worker.events)
        return {
            "operations": len(self._puts) + kinds["delivered"],
            "jobs_accepted": list(self._puts.values()).count("accepted"),
            "deliveries": kinds["delivered"],
            "acks_refused": kinds["refused"],
        }

    def _find_violations(self) -> list[str]:
        events = [each for worker in self.crew.workers for each in worker.events]
        return list(find_violations(self._puts, events, self._writes))

    async def _produce(self, queue: Queue[int], random: Random) -> None:
        """Enqueue jobs until the run ends, but only while the backlog is small enough to drain quickly."""
        while not self._setup.ended.is_set():
            await asyncio.sleep(random.uniform(0.0, PAUSE_SECONDS_MAX))
            with suppress(Retryable, DeadlineExceeded, SessionExpired):
                if (await queue.stats()).waiting < _BACKLOG_MAX:
                    await self._put(queue, random)

    async def _put(self, queue: Queue[int], random: Random) -> None:
        """Enqueue one job, alone or in a transaction that may be rolled back, and record the outcome."""
        job = len(self._puts)
        delay, job_id = random.choice((0.0, 0.0, random.random())), random.choice((None, str(job)))
        self._puts[job] = "failed"
        try:
            if random.random() < 0.5:
                await queue.put(job, delay=delay, id=job_id)
            else:
                async with self._database.transaction() as tx:
                    await tx.put(f"order/{job}", "")
                    await queue.within(tx).put(job, delay=delay, id=job_id)
                    if random.random() < 0.1:
                        await tx.rollback()
                        return
            self._puts[job] = "accepted"
        except OutcomeUnknown, SessionExpired:
            self._puts[job] = "unknown"


async def consume_jobs(database: Client, random: Random, name: str) -> None:
    """Acknowledge most jobs, retry some, and work on a few for longer than their claims last."""
    queue: Queue[int] = database.queue(name, int, visibility=VISIBILITY_SECONDS, attempts=1_000)

    async def acknowledge(tx: Transaction) -> None:
        """Acknowledge the job, and increment its attempt's counter. With shards, that is mostly in another shard."""
        await tx.increment(f"{COUNTER_PREFIX}{job.value}/{job.attempt}")
        await queue.within(tx).ack(job)

    emit_event(JobEvent("started"))
    async for job in queue:
        emit_event(JobEvent("delivered", job.value, job.attempt))
        await asyncio.sleep(VISIBILITY_SECONDS * (2.0 if random.random() < 0.02 else random.uniform(0.0, 0.02)))
        with suppress(OutcomeUnknown, SessionExpired):
            try:
                if random.random() < 0.1:
                    await job.retry(delay=random.uniform(0.0, VISIBILITY_SECONDS))
                else:
                    await database.transact(acknowledge)
                    emit_event(JobEvent("committed", job.value, job.attempt))
            except ClaimLost, Retryable, DeadlineExceeded:
                emit_event(JobEvent("refused", job.value, job.attempt))


if __name__ == "__main__":
    run_worker(consume_jobs)
