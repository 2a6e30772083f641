"""Three node processes, with the clients and the command line by which the rows reach them."""

import asyncio
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.transport.kinds import TransportKind
from helpers.survey.rows import Call, Served

AEGIS = sys.executable, "-m", "aegis_replication"
BENCHMARKS = Path(__file__).resolve().parents[2]
ENVIRONMENT = {
    "PYTHONPATH": str(BENCHMARKS),  # for the engines
    "PYTHONDONTWRITEBYTECODE": "",  # a new process finds its bytecode, as in an installation
    "PYTHONPYCACHEPREFIX": str(BENCHMARKS.parent / "build" / "bytecode"),
}
TIMEOUT_SECONDS = 300
CALLS_IN_A_ROW = 8  # of each concurrent caller, so that they fall out of step


@dataclass(frozen=True)
class Cluster:
    """A running cluster. `directory` is also for the files of the rows."""

    nodes: LocalProcesses
    directory: Path
    db: sync.Client
    async_db: aegis.Client
    runner: asyncio.Runner

    @property
    def pids(self) -> list[int]:
        """The process ids of the nodes."""
        return [node.pid for node in self.nodes.nodes.values()]

    def serves(self, call: Call) -> Served:
        """Return a side of a row that uses this cluster."""
        return Served(self, call)

    def concurrently(self, callers: int, call: Callable[[aegis.Client], Awaitable[Any]]) -> Served:
        """Return a side in which callers share the asyncio client. It has no result."""

        async def call_repeatedly() -> None:
            for _ in range(CALLS_IN_A_ROW):
                await call(self.async_db)

        async def call_all() -> None:
            await asyncio.gather(*(call_repeatedly() for _ in range(callers)))

        return Served(self, lambda: self.runner.run(call_all()), callers * CALLS_IN_A_ROW)

    def in_a_row(self, call: Call) -> Served:
        """Return a side that makes as many blocking calls as one of those callers. It has no result."""

        def call_repeatedly() -> None:
            for _ in range(CALLS_IN_A_ROW):
                call()

        return Served(self, call_repeatedly, CALLS_IN_A_ROW)

    def command(self, *words: object) -> str:
        """Run a command of `aegis` on this cluster, and return its output."""
        return run(*AEGIS, *words, "--endpoints", self.nodes.endpoints, "--timeout", TIMEOUT_SECONDS)


@contextmanager
def cluster_of(
    engine: type | None = None, *, shards: int | None = None, transport: TransportKind = "tcp"
) -> Iterator[Cluster]:
    """Run a cluster with an engine, or else with keys. All other settings are the defaults."""
    with ExitStack() as stack:
        directory = stack.enter_context(scratch_directory())
        nodes = LocalProcesses(
            directory / "nodes",
            sharding=local_sharding(shards, 3),
            transport=transport,
            options=("--state-machine", name_of(engine)) if engine else (),
            environment=ENVIRONMENT,
        )
        stack.enter_context(nodes).start_and_wait()
        runner = stack.enter_context(asyncio.Runner())
        async_db = runner.run(_connect(nodes.url))
        stack.callback(lambda: runner.run(async_db.close()))
        db = stack.enter_context(sync.connect(nodes.url, timeout=TIMEOUT_SECONDS))
        yield Cluster(nodes, directory, db, async_db, runner)


async def _connect(url: str) -> aegis.Client:
    """Return a client that belongs to the running loop."""
    return await aegis.connect(url, timeout=TIMEOUT_SECONDS).__aenter__()


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield an empty directory, and delete it afterwards."""
    with tempfile.TemporaryDirectory(prefix="aegis-survey-") as directory:
        yield Path(directory)


def name_of(engine: type) -> str:
    """Return the value of `--state-machine` for an engine."""
    return f"{engine.__module__}:{engine.__name__}"


def run(*words: object) -> str:
    """Run a program, and return its output. Raises RuntimeError if it fails."""
    ended = subprocess.run([*map(str, words)], env=os.environ | ENVIRONMENT, capture_output=True, text=True)
    if ended.returncode:
        raise RuntimeError(f"{ended.args} has failed: {ended.stderr}")
    return ended.stdout


def run_python(program: str) -> str:
    """Run a Python program in a new process, and return its output."""
    return run(sys.executable, "-c", program)
