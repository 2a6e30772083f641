"""The scenario "queue": producers and workers beside transactions, moves and splits."""

from random import Random
from typing import Final

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import InvariantBroken
from aegis_replication.simulation.disk_store import DiskStoreRun
from aegis_replication.simulation.driver import Options, Run
from aegis_replication.simulation.queues import clients
from aegis_replication.simulation.queues.model import QueueModel
from aegis_replication.simulation.shards.transactions import TransactionRun
from aegis_replication.state_machine.queues import Claim

_WORKER_COUNT: Final = 4
_STEP_MS: Final = 25.0
_PRODUCING_MS: Final = 1_000.0  # after healing
_WAKE_TIMEOUT_MS: Final = 400.0
_DRAIN_TIMEOUT_MS: Final = 30_000.0
_CLOCK_RATE_MIN: Final = 0.8  # of stamps, on a slow clock that they are ahead of


def make_queue_run(seed: int, options: Options) -> Run:
    """Return the run of a seed. A third of the seeds use the disk store."""
    uses_disk = Random(f"{seed}/store").random() < 1 / 3
    return DiskStoreRun(QueueRun, seed, options) if uses_disk else QueueRun(seed, options)


class QueueRun(TransactionRun):
    """One seed with a producer and four workers on two queues. Splits also fall between jobs."""

    counted = (*TransactionRun.counted, *clients.FAULT_COUNTERS)
    model, more_sessions = QueueModel, TransactionRun.more_sessions + _WORKER_COUNT + 1
    upgrade_chance = 0.0

    def __init__(self, seed: int, options: Options) -> None:
        super().__init__(seed, options)
        cluster, first = self.cluster, max(self.cluster.clients) + 1
        for client in cluster.clients.values():
            client.pause_ms = 600.0  # the time of a run goes to the queues
        arguments = cluster, self.ledger, cluster.period_ms
        self._producer = clients.Producer(first, *arguments, self.faults.split_keys)
        self._workers = [clients.Worker(first + 1 + each, *arguments) for each in range(_WORKER_COUNT)]
        self._clients = [self._producer, *self._workers]
        cluster.clients.update({client.index: client for client in self._clients})
        self._first_seen_ms: dict[tuple[GroupId, int], float] = {}  # of each shard's entries, by index

    def heal(self) -> None:
        """Heal the cluster, and let the workers finish all jobs."""
        super().heal()
        for client in self._clients:
            client.timeout_ms = 2.0 * clients.LONG_WAIT_MS  # a resent claim would hide a missed wake-up
            client.stopped = False
            client.begin()
        self._drain_queues()
        for worker in self._workers:
            worker.stopped = True
            worker.crash()
        self.wait_resolved()

    def _drain_queues(self) -> None:
        """Run until no job is left. Raises InvariantBroken if that takes too long, or a waiting worker misses a job."""
        clock, started_ms = self.cluster.clock, self.cluster.clock.now_ms
        missed_since_ms: dict[tuple[bytes, int], float] = {}
        while not self._producer.stopped or self._producer.script or self._items(clients.PREFIXES):
            if clock.now_ms > started_ms + _DRAIN_TIMEOUT_MS:
                raise InvariantBroken("liveness", f"healed, but jobs remain: {[*self._items(clients.PREFIXES)]}")
            self.cluster.run(_STEP_MS)
            self._producer.stopped = clock.now_ms > started_ms + _PRODUCING_MS
            missed_since_ms = {job: missed_since_ms.get(job, clock.now_ms) for job in self._jobs_with_waiters()}
            for (key, _), since_ms in missed_since_ms.items():
                if clock.now_ms > since_ms + _WAKE_TIMEOUT_MS:
                    detail = f"a worker has waited since {since_ms:.0f} ms although {key!r} is available"
                    raise InvariantBroken("an available job wakes a waiter", detail)

    def _jobs_with_waiters(self) -> list[tuple[bytes, int]]:
        """Return the key and version of each job that is certainly available to a pending Claim."""
        jobs, now_ms = [], self.cluster.clock.now_ms
        for asked in [each.asked for worker in self._workers for each in worker.pending.values()]:
            checker = self.cluster.watch.machines[asked.group]
            if isinstance(asked.body, Claim) and isinstance(model := checker.model, QueueModel):
                passed_ms = now_ms - self._first_seen_ms.setdefault((asked.group, checker.last_checked_index), now_ms)
                keys = model.available_jobs(asked.body, _CLOCK_RATE_MIN * passed_ms)
                jobs += [(key, model.items[key][1]) for key in keys]
        return jobs

    def _items(self, prefix: bytes | tuple[bytes, ...]) -> dict[bytes, bytes]:
        """Return the keys of all shards that begin with `prefix`, and their values."""
        shards = self.ledger.shards
        return {key: value for shard in shards for key, (value, _) in shard.items.items() if key.startswith(prefix)}

    def check(self) -> None:
        """Also check that each accepted job was acknowledged, and that none was acknowledged twice."""
        counters = self._items(clients.COUNTER_PREFIX)
        if lost := [body for body in self._producer.accepted if body not in counters]:
            raise InvariantBroken("no accepted job is lost", f"{lost} are neither queued nor acknowledged")
        if repeated := {key: count for key, count in counters.items() if count != b"1"}:
            raise InvariantBroken("an acknowledgement commits once", f"the counters are {repeated}")
        super().check()
