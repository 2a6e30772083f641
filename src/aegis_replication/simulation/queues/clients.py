"""Simulated producers and workers. A job's body is the key of a counter that its acknowledgement increments."""

from typing import Any, Final

from aegis_replication.shard.map import Shard
from aegis_replication.simulation.checkers.transactions import TransactionLedger
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.coordination.client import CoordinatingClient
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.simulation.workload import Pending
from aegis_replication.state_machine import commands
from aegis_replication.state_machine.queues import Claim, decode_job, encode_job, job_key

FAULT_COUNTERS: Final = ("job_abandoned", "job_redelivered", "job_retried", "worker_stalled", "claim_lost")

PREFIXES: Final = (b"queues/{mail}/job/", b"queues/{sms}/job/")
COUNTER_PREFIX: Final = b"done/"
LONG_WAIT_MS: Final = 1_500


class _QueueClient(CoordinatingClient):
    """The base class of producers and workers."""

    def _parts(self, prefix: bytes) -> list[tuple[Shard, bytes, bytes]]:
        """Return the shards of a queue in order, each with the start and end of its part of the jobs."""
        end = commands.prefix_end(prefix) or b""
        if self._ranges.strategy == "hash":
            return [(self._ranges.shard_for_key(prefix), prefix, end)]
        shards = self._ranges.shards_for_range(prefix, end)
        return [(each, max(prefix, each.start), min(end, each.end or end)) for each in shards]

    def _finish(self, waiting: Pending, result: Any) -> None:
        """Check that the jobs in a reply are those of a committed entry, and pass the result to the script."""
        if isinstance(waiting.asked.body, Claim) and result[1]:
            self.on_answer(self, waiting, result)
        super()._finish(waiting, result)


class Producer(_QueueClient):
    """A client that enqueues jobs, alone or in a transaction. It adds their keys to `split_keys`."""

    def __init__(
        self, index: int, cluster: Cluster, ledger: TransactionLedger, timeout_ms: float, split_keys: list[bytes]
    ) -> None:
        super().__init__(index, cluster, ledger, timeout_ms)
        self.pause_ms, self._split_keys = 150.0, split_keys
        self.accepted: list[bytes] = []  # the bodies of the jobs that are known to be committed

    def _next_script(self) -> Script:
        """Read the cluster's time, and enqueue up to three jobs."""
        random, prefix = self._random, self._random.choice(PREFIXES)
        shard, start, end = self._parts(prefix)[-1]
        for clock in (yield from self._ask_each({shard: Claim(prefix, start, end, 0, 0)})).values():
            bodies = [COUNTER_PREFIX + random.randbytes(6).hex().encode() for _ in range(random.choice((1, 1, 3)))]
            puts = [
                commands.Put(job_key(prefix, clock.now_ms + random.choice((0, 0, 300)), body), encode_job(0, 0, body))
                for body in bodies
            ]
            self._split_keys.append(puts[0].key)
            if random.random() < 0.5:
                puts.append(commands.Put(b"order/%d" % random.randrange(4), bodies[0]))
            if (yield from self._commit(commands.batch(puts))):
                self.accepted += bodies


class Worker(_QueueClient):
    """A client that claims the jobs of one queue, and acknowledges, retries or abandons each."""

    def _next_script(self) -> Script:
        """Claim jobs from the first shard that has any, waiting in the last one, and process them."""
        random, prefix = self._random, PREFIXES[self.index % len(PREFIXES)]
        parts = self._parts(prefix)
        for shard, start, end in parts:
            wait_ms = LONG_WAIT_MS if self.is_patient else random.choice((0, 100, 100, LONG_WAIT_MS))
            count, visibility_ms = random.choice((1, 1, 3)), random.choice((60, 400))
            claim = Claim(prefix, start, end, count, visibility_ms, wait_ms if shard is parts[-1][0] else 0)
            claimed = (yield from self._ask_each({shard: claim})).get(shard)
            if claimed is not None and claimed.jobs:
                for job in claimed.jobs:
                    yield from self._process(prefix, job, claimed.now_ms)
                return

    def _process(self, prefix: bytes, job: commands.KeyValue, now_ms: int) -> Script:
        """Finish a job, with its version as the receipt. After a stall, the worker doesn't look at the time."""
        random, chance, faults = self._random, self._random.random(), self._cluster.faults
        attempt, _, body = decode_job(job.value)
        faults["job_redelivered"] += attempt > 1
        write: commands.Operation = commands.Increment(body, 1)
        if chance < 0.1:
            faults["job_abandoned"] += 1
            return
        if chance < 0.2:
            faults["job_retried"] += 1
            write = commands.Put(job_key(prefix, now_ms + 100, body), encode_job(attempt, 0, body))
        elif chance < 0.35:
            faults["worker_stalled"] += 1
            yield random.uniform(0.0, 500.0)
        receipt = commands.Condition(job.key, expect_version=job.version)
        result = yield from self._commit(commands.batch([commands.Delete(job.key), write], [receipt]))
        faults["claim_lost"] += isinstance(result, commands.BatchResult) and not result
