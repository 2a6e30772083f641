"""The worker process of the workload "queue". It acknowledges jobs with a counted write, and reports each step."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Final

from aegis_replication._client.client import Client
from aegis_replication._client.queues.queue import Queue
from aegis_replication._client.transactions.transaction import Transaction
from aegis_replication._tools.verify.queue_history import JobEvent
from aegis_replication._tools.verify.workers import emit_event, run_worker
from aegis_replication.errors import ClaimLost, DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

COUNTER_PREFIX: Final = "done/"
VISIBILITY_SECONDS: Final = 0.5  # shorter than most pauses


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
            except (ClaimLost, Retryable, DeadlineExceeded):
                emit_event(JobEvent("refused", job.value, job.attempt))


if __name__ == "__main__":
    run_worker(consume_jobs)
