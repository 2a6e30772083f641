"""The workloads "watch" and "lock", whose watchers and holders are processes that are paused and killed too."""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, Final, Generic, NamedTuple

from aegis_replication._client.client import Client
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.verify import holder, lock_history, watch_history, watcher
from aegis_replication._tools.verify.lock_history import Fenced, LockEvent, Lost, Trusted
from aegis_replication._tools.verify.register import PAUSE_SECONDS_MAX
from aegis_replication._tools.verify.watch_history import Dropped, Seen, WatchEvent, Write
from aegis_replication._tools.verify.workers import Event, Worker, WorkerPool
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Retryable, SessionExpired

WATCHER_COUNT: Final = 3

_TTL_SECONDS_MAX: Final = 0.2


class WorkloadSetup(NamedTuple):
    """The parameters of one run of a watch, lock or queue workload."""

    url: str
    directory: Path  # for the workers' logs
    seed: int
    clients: int
    keys: int
    faults: Collection[str]
    is_sharded: bool
    ended: asyncio.Event  # ends the load and the faults of the workers, which keep running


class Workload(ABC, Generic[Event]):
    """Worker processes and their faults. Call `start`, `run` and `check`."""

    crew: WorkerPool[Event]

    def __init__(self, setup: WorkloadSetup) -> None:
        self._setup, self._random = setup, Random(f"{setup.seed}/workers")
        self._database: Client
        self._liveness_failures: list[str] = []

    async def start(self, database: Client) -> None:
        """Start the workers."""
        self._database = database
        await self.crew.start()

    async def run(self) -> None:
        """Disturb the workers until the run ends."""
        await self.crew.inject_faults(self._setup.faults, self._is_preferred_victim, self._setup.ended)

    @abstractmethod
    async def check(self, seconds: float) -> None:
        """Check that all workers make progress in the healed cluster within `seconds`, and stop them."""

    def violations(self) -> list[str]:
        """Return all violations, also if the cluster didn't recover for `check`."""
        return [
            *self._find_violations(),
            *self._liveness_failures,
            *filter(None, (each.failure for each in self.crew.workers)),
        ]

    @abstractmethod
    def counts(self) -> dict[str, Any]:
        """Return the report's fields that are specific to the workload, and `operations`."""

    @abstractmethod
    def _find_violations(self) -> list[str]:
        """Return the violations in the history."""

    def _is_preferred_victim(self, events: list[Event]) -> bool:
        """Return whether the worker with these events is a preferred victim now."""
        return False

    def _make_worker(self, module: str, name: str, kind: Any, last_argument: Any) -> Worker[Event]:
        """Return a worker that gets a new seed at each start. `last_argument` maps its events to its own argument."""
        setup = self._setup
        return Worker(
            module,
            lambda events: (setup.url, f"{setup.seed}/{name}/{len(events)}", last_argument(events)),
            kind,
            setup.directory / f"{name}.log",
        )


class WatchWorkload(Workload[WatchEvent]):
    """Clients put, delete and let expire a few keys, while watchers follow them and resume from their cursors."""

    def __init__(self, setup: WorkloadSetup) -> None:
        super().__init__(setup)
        names = [f"watcher{number}" for number in range(1, WATCHER_COUNT + 1)]
        self.crew = WorkerPool(
            [self._make_worker(watcher.__name__, name, WatchEvent, _resume_cursor) for name in names], self._random
        )
        self._keys = [f"{watcher.PREFIX}{number}" for number in range(setup.keys)]
        self._writes: list[Write] = []
        self._value_sequence = count()

    async def run(self) -> None:
        """Write and disturb the watchers until the run ends."""
        async with asyncio.TaskGroup() as group:
            for number in range(self._setup.clients):
                group.create_task(self._keep_writing(Random(f"{self._setup.seed}/client {number}")))
            await super().run()

    async def check(self, seconds: float) -> None:
        """Write each key once more, and wait until all watchers have seen that."""
        last: set[str | None] = set()
        for key in self._keys:
            last.add(await wait_until(partial(self._put, key), seconds=seconds))
        late = await self.crew.wait_for(
            lambda events: last <= {each.value for each in events if isinstance(each, Seen)}, seconds
        )
        self._liveness_failures += [f"{name} hasn't seen the last writes after {seconds:.0f} s" for name in late]
        await self.crew.kill()

    def counts(self) -> dict[str, Any]:
        """Return the numbers of writes, of delivered changes, and of watches that raised Compacted."""
        kinds = [type(each) for worker in self.crew.workers for each in worker.events]
        unknown = sum(each.outcome == "unknown" for each in self._writes)
        return {
            "operations": len(self._writes),
            "unknown": unknown,
            "changes": kinds.count(Seen),
            "compacted": kinds.count(Dropped),
        }

    def _find_violations(self) -> list[str]:
        return [
            f"{worker.name}: {violation}"
            for worker in self.crew.workers
            for violation in watch_history.find_violations(
                self._writes, worker.events, is_sharded=self._setup.is_sharded
            )
        ]

    async def _keep_writing(self, random: Random) -> None:
        """Write one key, or up to three in a batch, until the run ends."""
        while not self._setup.ended.is_set():
            keys = random.sample(self._keys, min(random.choice((1, 1, 2, 3)), len(self._keys)))
            ttl = random.uniform(0.001, _TTL_SECONDS_MAX) if random.random() < 0.2 else None
            await self._write([(key, random.random() < 0.8) for key in keys], ttl)
            await asyncio.sleep(random.uniform(0.0, PAUSE_SECONDS_MAX))

    async def _put(self, key: str) -> str | None:
        """Put a new value, and return it if the write was acknowledged."""
        (write,) = await self._write([(key, True)])
        return write.value if write.outcome == "ok" else None

    async def _write(self, changes: Sequence[tuple[str, bool]], ttl: float | None = None) -> list[Write]:
        """Put each key that is paired with True and delete the others, atomically. Return the recorded writes."""
        batch, called_ns = self._database.batch(), time.monotonic_ns()
        writes = [
            Write(key, str(next(self._value_sequence)) if puts else None, called_ns, bool(ttl)) for key, puts in changes
        ]
        self._writes += writes
        for write in writes:
            batch = batch.delete(write.key) if write.value is None else batch.put(write.key, write.value, ttl=ttl)
        try:
            done = await batch.commit()
        except (OutcomeUnknown, SessionExpired):
            pass
        except (Retryable, DeadlineExceeded):
            for write in writes:
                write.outcome = "failed"
        else:
            for write, version in zip(writes, done.results, strict=True):
                write.outcome, write.returned_ns, write.version = "ok", time.monotonic_ns(), version
        return writes


class LockWorkload(Workload[LockEvent]):
    """Holders contend for locks, elections and semaphores, and increment a counter for each slot under its fence."""

    def __init__(self, setup: WorkloadSetup) -> None:
        super().__init__(setup)
        names = [f"holder{number}" for number in range(1, setup.clients + 1)]
        workers = [self._make_worker(holder.__name__, name, LockEvent, lambda _: str(setup.keys)) for name in names]
        self.crew = WorkerPool(workers, self._random)
        self._final_counts: dict[str, int] | None = None

    async def check(self, seconds: float) -> None:
        """Wait until each holder has acquired a lock again, kill them all, and wait until their keys have expired."""
        database, healed_ns = self._database, time.monotonic_ns()
        late = await self.crew.wait_for(
            lambda events: any(isinstance(each, Trusted) and each.at_ns > healed_ns for each in reversed(events)),
            seconds,
        )
        self._liveness_failures += [f"{name} hasn't acquired a lock {seconds:.0f} s after healing" for name in late]
        await self.crew.kill()

        async def are_free() -> bool:
            """Return whether no slot is held and nobody waits."""
            return all(item.key.endswith(b"/slots") for item in (await database.list(prefix="locks/")).items)

        if not await wait_until(are_free, seconds=seconds):
            self._liveness_failures.append(f"the keys of killed holders haven't expired after {seconds:.0f} s")
        items = [item async for item in database.scan(prefix=holder.COUNTER_PREFIX)]
        self._final_counts = {item.key.decode().removeprefix(holder.COUNTER_PREFIX): int(item.value) for item in items}

    def counts(self) -> dict[str, Any]:
        """Return the numbers of acquisitions, of lost leases and of fenced writes."""
        events = [each for worker in self.crew.workers for each in worker.events]
        acquisitions = len({(each.slot, each.token) for each in events if isinstance(each, Trusted)})
        outcomes = [each.outcome for each in events if isinstance(each, Fenced)]
        return {
            "operations": acquisitions + outcomes.count("sent"),
            "acquisitions": acquisitions,
            "leases_lost": sum(isinstance(each, Lost) for each in events),
            "writes_committed": outcomes.count("committed"),
            "writes_fenced_off": outcomes.count("refused"),
        }

    def _find_violations(self) -> list[str]:
        return lock_history.find_violations({each.name: each.events for each in self.crew.workers}, self._final_counts)

    def _is_preferred_victim(self, events: list[LockEvent]) -> bool:
        """Return whether the worker holds a lock."""
        return bool(events) and isinstance(events[-1], Trusted)


def _resume_cursor(events: list[WatchEvent]) -> str:
    """Return the cursor at which a restarted watcher resumes, or "" if it needs the initial keys."""
    return getattr(events[-1], "cursor", "") if events else ""
