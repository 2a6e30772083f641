"""The workload "queue": producers enqueue numbered jobs for worker processes that are paused and killed."""

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any, Final

from aegis_replication._client.queues.queue import Queue
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.verify import consumer
from aegis_replication._tools.verify.coordination import Workload, WorkloadSetup
from aegis_replication._tools.verify.queue_history import JobEvent, PutOutcome, find_violations
from aegis_replication._tools.verify.register import PAUSE_SECONDS_MAX
from aegis_replication._tools.verify.workers import WorkerPool
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

_BACKLOG_MAX: Final = 100


class QueueWorkload(Workload[JobEvent]):
    """Each queue has one producer and at least one worker."""

    def __init__(self, setup: WorkloadSetup) -> None:
        super().__init__(setup)
        self._names = [f"queue{number}" for number in range(min(setup.keys, setup.clients))]
        workers = [
            self._make_worker(consumer.__name__, f"consumer{number}", JobEvent, lambda _, name=name: name)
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
        counters = self._database.scan(prefix=consumer.COUNTER_PREFIX)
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
        except (OutcomeUnknown, SessionExpired):
            self._puts[job] = "unknown"
