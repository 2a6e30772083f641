"""The scenario "queue": producers and workers beside transactions, moves and splits."""

from functools import partial
from random import Random
from typing import Any, ClassVar, Final

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication._keys.queues import Claim, decode_job, encode_job, job_key
from aegis_replication.errors import InvariantBroken, Unavailable
from aegis_replication.shard.map import Shard
from aegis_replication.simulation.checkers.model import Answer, entry_decoder
from aegis_replication.simulation.checkers.transactions import TransactionLedger, _Body
from aegis_replication.simulation.cluster import Cluster
from aegis_replication.simulation.coordination.client import CoordinatingClient
from aegis_replication.simulation.coordination.model import CoordinationModel
from aegis_replication.simulation.disk_store import DiskStoreRun
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.shards.transaction_clients import Script
from aegis_replication.simulation.shards.transactions import TransactionRun
from aegis_replication.simulation.workload import Pending
from aegis_replication.state_machine import commands

_ATTEMPT: Final = slice(1, 5)
_CLAIMED_UNTIL: Final = slice(5, 13)

_OVERTAKEN_MS_MAX: Final = 400
"""The leader chooses a claim's `start` before the entry is applied, so it may miss a job that has just appeared."""
FAULT_COUNTERS: Final = (
    "job_abandoned",
    "job_redelivered",
    "job_retried",
    "worker_stalled",
    "claim_lost",
    "outage_in_claim",
)

PREFIXES: Final = (b"queues/{mail}/job/", b"queues/{sms}/job/")
_WITNESS_PREFIX: Final = b"queues/{outage}/job/"
COUNTER_PREFIX: Final = b"done/"
LONG_WAIT_MS: Final = 1_500
_WORKER_COUNT: Final = 4
_STEP_MS: Final = 25.0
_PRODUCING_MS: Final = 1_000.0  # after healing
_WAKE_TIMEOUT_MS: Final = 400.0
_VISIBILITY_MS_MAX: Final = 400
_DRAIN_TIMEOUT_MS: Final = 30_000.0
_CLOCK_RATE_MIN: Final = 0.8  # of stamps, on a slow clock that they are ahead of


class QueueModel(CoordinationModel):
    """A model that also predicts the result of each Claim. It parses jobs without the production codec."""

    promise: ClassVar[str] = "a claim takes the first available jobs"
    decoder = entry_decoder(_Body | Claim)

    def __init__(self, ledger: TransactionLedger, sessions_max: int, idle_ms: int) -> None:
        super().__init__(ledger, sessions_max, idle_ms)
        self._overtaken_ms: dict[tuple[bytes, int], int] = {}  # when a claim first skipped a job, by key and version

    def available_jobs(self, claim: Claim, after_ms: float = 0.0) -> list[bytes]:
        """Return the keys that `claim` could take `after_ms` after the last entry, in order of due time."""
        now_ms = self._now_ms + after_ms
        return sorted(
            key
            for key, (value, _) in self.items.items()
            if claim.start <= key < claim.end
            and int.from_bytes(key.removeprefix(claim.prefix)[:8], "big") <= now_ms
            and int.from_bytes(value[_CLAIMED_UNTIL], "big") <= now_ms
            and not self._is_locked(key)
        )

    def has_claim(self, key: bytes) -> bool:
        """Return whether a job has a claim. If that has lapsed, the leader still skips the job after an outage."""
        return any(self.items[key][0][_CLAIMED_UNTIL])

    def execute(self, body: Any) -> Answer:
        """Return the answer to a command that is to have its effect now."""
        if not isinstance(body, Claim):
            return super().execute(body)
        puts = []
        for key in self.available_jobs(body)[: body.count]:
            value = bytearray(self.items[key][0])
            value[_ATTEMPT] = (int.from_bytes(value[_ATTEMPT], "big") + 1).to_bytes(4, "big")
            value[_CLAIMED_UNTIL] = (self._now_ms + body.visibility_ms).to_bytes(8, "big")
            puts.append(commands.Put(key, bytes(value)))
        if puts:
            self._check_overtaken(msgspec.structs.replace(body, start=body.prefix, end=body.start))
        self._write(commands.batch(puts))
        return [self._now_ms, [[put.key, *self.items[put.key]] for put in puts]]

    def _check_overtaken(self, skipped: Claim) -> None:
        """Raise InvariantBroken if claims keep skipping an unclaimed job in the range of `skipped`."""
        for key in self.available_jobs(skipped):
            if self.has_claim(key):
                continue
            since_ms = self._overtaken_ms.setdefault((key, self.items[key][1]), self._now_ms)
            if self._now_ms > since_ms + _OVERTAKEN_MS_MAX:
                raise InvariantBroken("jobs are claimed in order", f"claims have skipped {key!r} since {since_ms}")

    def _resolve_transaction(self, transaction: bytes, is_committed: bool) -> bool:
        """End a transaction. The leader may take a moment to return to the jobs that it has unlocked."""
        self._overtaken_ms = {job: ms for job, ms in self._overtaken_ms.items() if not self._is_locked(job[0])}
        return super()._resolve_transaction(transaction, is_committed)


class _QueueClient(CoordinatingClient):
    """The base class of producers and workers. A job's body is the key of a counter that its completion increments."""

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
            count, visibility_ms = random.choice((1, 1, 3)), random.choice((60, _VISIBILITY_MS_MAX))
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


class OutageWitness(_QueueClient):
    """A client that claims a job of its own queue, stops all nodes until the claim has lapsed, and claims it again."""

    returned_after_ms: float | None = None  # from the end of the outage to the second claim

    def _next_script(self) -> Script:
        """Run the experiment once, and remove the job."""
        cluster, key = self._cluster, job_key(_WITNESS_PREFIX, 0)
        yield from self._write(commands.Put(key, encode_job(0, 0, b"")))
        yield from self._claim()
        cluster.faults["outage_in_claim"] += 1
        stop = self._random.choice((cluster.crash, cluster.pause))
        for node in [node for node, host in cluster.hosts.items() if host.state == "up"]:
            cluster.clock.after(0.0, partial(stop, node))
        yield 2.0 * _VISIBILITY_MS_MAX
        cluster.revive()
        revived_ms = cluster.clock.now_ms
        yield from self._claim()
        returned_after_ms = cluster.clock.now_ms - revived_ms
        yield from self._write(commands.Delete(key))
        self.returned_after_ms = returned_after_ms
        self.stopped = True

    def _write(self, operation: commands.Operation) -> Script:
        """Commit `operation`, with as many attempts as it needs."""
        while not (yield from self._commit(commands.batch([operation]))):
            yield _STEP_MS
            self._follow_splits(())

    def _claim(self) -> Script:
        """Claim the job as soon as the leader permits."""
        while True:
            shard, start, end = self._parts(_WITNESS_PREFIX)[0]
            claim = Claim(_WITNESS_PREFIX, start, end, 1, _VISIBILITY_MS_MAX, self._random.choice((0, 100)))
            if any(claimed.jobs for claimed in (yield from self._ask_each({shard: claim})).values()):
                return
            yield _STEP_MS
            self._follow_splits(())


def make_queue_run(seed: int, options: Options) -> Run:
    """Return the run of a seed. A third of the seeds use the disk store."""
    uses_disk = Random(f"{seed}/store").random() < 1 / 3
    return DiskStoreRun(QueueRun, seed, options) if uses_disk else QueueRun(seed, options)


class QueueRun(TransactionRun):
    """One seed with a producer and four workers on two queues. Splits also fall between jobs."""

    counted = (*TransactionRun.counted, *FAULT_COUNTERS)
    model, more_sessions = QueueModel, TransactionRun.more_sessions + _WORKER_COUNT + 2
    upgrade_chance = 0.0

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        cluster, first = self.cluster, max(self.cluster.clients) + 1
        for client in cluster.clients.values():
            client.pause_ms = 600.0  # the time of a run goes to the queues
        arguments = cluster, self.ledger, cluster.period_ms
        self._producer = Producer(first, *arguments, self.faults.split_keys)
        self._workers = [Worker(first + 1 + each, *arguments) for each in range(_WORKER_COUNT)]
        self._clients = [self._producer, *self._workers]
        cluster.clients.update({client.index: client for client in self._clients})
        self._first_seen_ms: dict[tuple[GroupId, int], float] = {}  # of each shard's entries, by index

    def heal(self) -> None:
        """Heal the cluster, and let the workers finish all jobs."""
        super().heal()
        for client in self._clients:
            client.timeout_ms = 2.0 * LONG_WAIT_MS  # a resent claim would hide a missed wake-up
            client.stopped = False
            client.begin()
        self._drain_queues()
        for worker in self._workers:
            worker.stopped = True
            worker.crash()
        self._check_outage()
        self.wait_resolved()

    def _check_outage(self) -> None:
        """Raise InvariantBroken unless a job that is claimed during an outage returns, but not at once."""
        cluster = self.cluster
        witness = OutageWitness(max(cluster.clients) + 1, cluster, self.ledger, cluster.period_ms)
        witness.is_patient = True
        cluster.clients[witness.index] = witness
        witness.begin()
        try:
            cluster.wait_until(lambda: witness.stopped, "claim", within_ms=_DRAIN_TIMEOUT_MS)
        except Unavailable:
            raise InvariantBroken("liveness", "a job whose claim lapsed in an outage doesn't return") from None
        if (after_ms := witness.returned_after_ms or 0.0) < _CLOCK_RATE_MIN * _VISIBILITY_MS_MAX:
            detail = f"a job with a visibility of {_VISIBILITY_MS_MAX} ms was taken over {after_ms:.0f} ms after it"
            raise InvariantBroken("an outage doesn't use up a claim", detail)

    def _drain_queues(self) -> None:
        """Run until no job is left. Raises InvariantBroken if that takes too long, or a waiting worker misses a job."""
        clock, started_ms = self.cluster.clock, self.cluster.clock.now_ms
        missed_since_ms: dict[tuple[bytes, int, bool], float] = {}
        while not self._producer.stopped or self._producer.script or self._items(PREFIXES):
            if clock.now_ms > started_ms + _DRAIN_TIMEOUT_MS:
                raise InvariantBroken("liveness", f"healed, but jobs remain: {[*self._items(PREFIXES)]}")
            self.cluster.run(_STEP_MS)
            self._producer.stopped = clock.now_ms > started_ms + _PRODUCING_MS
            missed_since_ms = {job: missed_since_ms.get(job, clock.now_ms) for job in self._jobs_with_waiters()}
            for (key, _, has_claim), since_ms in missed_since_ms.items():
                if clock.now_ms > since_ms + _WAKE_TIMEOUT_MS + has_claim * _VISIBILITY_MS_MAX:
                    detail = f"a worker has waited since {since_ms:.0f} ms although {key!r} is available"
                    raise InvariantBroken("an available job wakes a waiter", detail)

    def _jobs_with_waiters(self) -> list[tuple[bytes, int, bool]]:
        """Return the key, version and `has_claim` of each job that is certainly available to a pending Claim."""
        jobs, now_ms = [], self.cluster.clock.now_ms
        shards = {shard.id for shard in self.cluster.shards}  # the model of a shard that has merged keeps its jobs
        for asked in [each.asked for worker in self._workers for each in worker.pending.values()]:
            checker = self.cluster.watch.machines[asked.group]
            if (
                asked.group in shards
                and isinstance(asked.body, Claim)
                and isinstance(model := checker.model, QueueModel)
            ):
                passed_ms = now_ms - self._first_seen_ms.setdefault((asked.group, checker.last_checked_index), now_ms)
                keys = model.available_jobs(asked.body, _CLOCK_RATE_MIN * passed_ms)
                jobs += [(key, model.items[key][1], model.has_claim(key)) for key in keys]
        return jobs

    def _items(self, prefix: bytes | tuple[bytes, ...]) -> dict[bytes, bytes]:
        """Return the keys of all shards that begin with `prefix`, and their values."""
        shards = self.ledger.shards
        return {key: value for shard in shards for key, (value, _) in shard.items.items() if key.startswith(prefix)}

    def check(self) -> None:
        """Also check that each accepted job was acknowledged, and that none was acknowledged twice."""
        counters = self._items(COUNTER_PREFIX)
        if lost := [body for body in self._producer.accepted if body not in counters]:
            raise InvariantBroken("no accepted job is lost", f"{lost} are neither queued nor acknowledged")
        if repeated := {key: count for key, count in counters.items() if count != b"1"}:
            raise InvariantBroken("an acknowledgement commits once", f"the counters are {repeated}")
        super().check()
