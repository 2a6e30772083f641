"""Clients in processes of their own, so that they can be paused and killed as nodes are.

A worker writes one JSON event per line to its standard output, and exits when its standard input is closed.
"""

import asyncio
import os
import signal
import sys
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import msgspec

from aegis_replication._client.client import Client, connect
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.verify.changes import CLUSTER_NAME
from aegis_replication._tools.verify.register import TIMEOUT_SECONDS

PAUSE_SECONDS: Final = (0.3, 4.0)  # the range includes pauses that outlast a holder's lease
START_SECONDS: Final = 60.0
_MEAN_FAULT_GAP_SECONDS: Final = 1.5  # mean, between two faults
_LINE_BYTES_MAX: Final = 16 * 1024 * 1024


class Worker[Event]:
    """One worker process, and the events of all its lives. It runs `python -m MODULE *arguments(events)`."""

    def __init__(self, module: str, arguments: Callable[[list[Event]], Sequence[str]], kind: Any, log: Path) -> None:
        self.name, self.events = log.stem, list[Event]()
        self.failure = ""  # set if the process exits by itself
        self._module, self._arguments, self._log_path = module, arguments, log
        self._decode = msgspec.json.Decoder(kind).decode
        self._process: asyncio.subprocess.Process | None = None
        self._reader_task: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start the process."""
        command, pipe = (sys.executable, "-m", self._module, *self._arguments(self.events)), asyncio.subprocess.PIPE
        with self._log_path.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *command, stdin=pipe, stdout=pipe, stderr=log, limit=_LINE_BYTES_MAX, start_new_session=True
            )
        self._reader_task = asyncio.create_task(self._read(self._process))

    async def _read(self, process: asyncio.subprocess.Process) -> None:
        """Collect events until the process has exited. A kill may cut off the last line."""
        assert process.stdout is not None, f"{self.name} has no pipe"
        async for line in process.stdout:
            if line.endswith(b"\n"):
                self.events.append(self._decode(line))
        if (code := await process.wait()) != -signal.SIGKILL:
            last_lines = self._log_path.read_text(errors="replace").splitlines()[-1:]
            self.failure = f"{self.name} exited with code {code}: {''.join(last_lines)}"

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the process if it is running."""
        if self._process is not None and self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    async def kill(self) -> None:
        """Kill the process, and wait for its last events."""
        self.send(signal.SIGKILL)
        if self._reader_task is not None:
            await asyncio.wait([self._reader_task])
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()


class WorkerPool[Event]:
    """The workers of a run. `done` counts the pauses and kills that they have suffered."""

    def __init__(self, workers: Sequence[Worker[Event]], random: Random) -> None:
        self.workers, self._random = workers, random
        self.done: Counter[str] = Counter()
        self._victims: set[Worker[Event]] = set()

    async def start(self) -> None:
        """Start all workers, and wait for the first event of each."""
        for worker in self.workers:
            await worker.start()
        await self.wait_for(bool, START_SECONDS)

    async def kill(self) -> None:
        """Kill all workers."""
        await asyncio.gather(*[worker.kill() for worker in self.workers])

    async def wait_for(self, is_done: Callable[[list[Event]], bool], seconds: float) -> list[str]:
        """Wait until `is_done` is true of each running worker's events. Return the names of those that time out."""

        def late() -> list[str]:
            """Return the names of the running workers that are not done."""
            return [each.name for each in self.workers if not (each.failure or is_done(each.events))]

        async def are_done() -> bool:
            """Return whether no worker is late."""
            return not late()

        return [] if await wait_until(are_done, seconds=seconds) else late()

    async def inject_faults(
        self, faults: Collection[str], is_preferred: Callable[[list[Event]], bool], ended: asyncio.Event
    ) -> None:
        """Pause and kill workers, if `faults` names these, until `ended` is set. One worker is always spared."""
        random, kinds = self._random, [kind for kind in ("pause", "pause", "kill") if kind in faults]
        async with asyncio.TaskGroup() as group:
            while kinds and not ended.is_set():
                idle = [each for each in self.workers if each not in self._victims and not each.failure]
                if len(idle) > 1 or len(idle) == len(self.workers):
                    victim = random.choice([each for each in idle if is_preferred(each.events)] or idle)
                    self._victims.add(victim)
                    group.create_task(self._pause_or_kill(victim, random.choice(kinds), random.uniform(*PAUSE_SECONDS)))
                with suppress(TimeoutError):
                    await asyncio.wait_for(ended.wait(), random.expovariate(1 / _MEAN_FAULT_GAP_SECONDS))

    async def _pause_or_kill(self, victim: Worker[Event], kind: str, seconds: float) -> None:
        """Pause a worker for `seconds`, or kill and restart it."""
        self.done[kind] += 1
        if kind == "pause":
            victim.send(signal.SIGSTOP)
            await asyncio.sleep(seconds)
            victim.send(signal.SIGCONT)
        else:
            await victim.kill()
            await victim.start()
            await asyncio.sleep(seconds)
        self._victims.remove(victim)


def emit_event(event: msgspec.Struct) -> None:
    """Send an event from a worker process to its parent."""
    sys.stdout.buffer.write(msgspec.json.encode(event) + b"\n")
    sys.stdout.buffer.flush()


def run_worker(work: Callable[..., Coroutine[Any, Any, None]]) -> None:
    """Run `work(client, random, *arguments)` in a worker process, whose first arguments are a URL and a seed."""
    url, seed, *arguments = sys.argv[1:]

    async def main() -> None:
        """Connect and work until the parent is gone."""
        asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 1)
        database: Client = connect(url, cluster=CLUSTER_NAME, timeout=TIMEOUT_SECONDS)
        await work(database, Random(seed), *arguments)

    asyncio.run(main())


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


class Workload[Event](ABC):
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

    def reconnect(self, database: Client) -> None:
        """Use `database` from now on. Faults may have replaced every node that an idle client knows."""
        self._database = database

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
