"""Fixtures for clusters of real processes, and a load generator that records acknowledged writes.

Only these tests use the real clock. They wait for observable conditions and assert on no duration. Their deadlines are
so generous that missing one means a hang.
"""

import asyncio
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random

import pytest

from aegis_replication._client.client import Client, connect
from aegis_replication._tools.harness.processes import LocalProcesses, NodeProcess, free_ports
from aegis_replication.errors import OutcomeUnknown
from aegis_replication.shard.catalog import Sharding
from tests.process.copies import ORIGINAL, PROGRAMS

HUNG_SECONDS = 60.0
LAUNCH = [sys.executable, str(Path(__file__).with_name("launch_node.py"))]

ClusterOf = Callable[..., LocalProcesses]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark these tests."""
    here = f"{Path(__file__).parent}{os.sep}"
    for item in items:
        if str(item.path).startswith(here):
            item.add_marker(pytest.mark.process)


def copy_nodes(patch: pytest.MonkeyPatch, launcher: list[str], module: str = "") -> None:
    """Fork the nodes of `launcher` from a process that has imported the program, and run `module` if it is given."""
    start = NodeProcess.start

    def copy_or_start(node: NodeProcess) -> None:
        if node.launcher != launcher:
            start(node)
            return
        node.directory.parent.mkdir(parents=True, exist_ok=True)
        node.log_path.touch()
        words, environment = node.command()[len(launcher) :], {**os.environ, **node.environment}
        node.process = ORIGINAL.start(words, environment, node.log_path, node.log_path, module=module)

    patch.setattr(NodeProcess, "start", copy_or_start)


@pytest.fixture(scope="session", autouse=True)
def copied_nodes() -> Iterator[None]:
    """Fork the nodes of `cluster_of` from a process that has imported the program. All other nodes start normally."""
    with pytest.MonkeyPatch.context() as patch:
        copy_nodes(patch, LAUNCH)
        yield


def pytest_unconfigure() -> None:
    """End the process that nodes are forked from. A fixture would add its CPU time to the cost of the last test."""
    ORIGINAL.end()


@pytest.fixture
def all_nodes_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also fork the nodes of LocalProcesses and of `verify`.

    Don't use this with clock faults: a forked node has chosen its clock before `verify` can replace it.
    """
    for module in PROGRAMS:
        copy_nodes(monkeypatch, [sys.executable, "-m", module], module)


@pytest.fixture
def cluster_of(tmp_path: Path) -> Iterator[ClusterOf]:
    """Return a factory of unstarted clusters, which are killed at the end.

    Its argument `changed` names test-only modifications (see launch_node.py).
    """
    made: list[LocalProcesses] = []

    def make(
        *,
        changed: str = "",
        options: tuple[str, ...] = (),
        prefix: tuple[str, ...] = (),
        count: int = 3,
        http: bool = False,
        tls: bool = False,
        sharding: Sharding | None = None,
    ) -> LocalProcesses:
        ports = free_ports(3 * count if http else 2 * count)
        cluster = LocalProcesses(
            tmp_path / f"cluster{len(made)}",
            count=count,
            sharding=sharding,
            tls=tls,
            ports=ports[: 2 * count],
            http_ports=ports[2 * count :],
            options=("--cluster", "tests", *options),
            environment={"AEGIS_TEST_NODE": changed},
            launcher=[*prefix, *LAUNCH],
        )
        made.append(cluster)
        return cluster

    yield make
    for cluster in made:
        cluster.kill_all()


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Path]:
    """Return a directory on a file system of 200 MiB."""
    (path := tmp_path / "volume").mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", path]
    if sys.platform != "linux" or subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("mounting a file system isn't allowed here")
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)  # a thread may still be deleting a checkpoint


class Load:
    """Tasks that continuously write their own keys and record every reply.

    Each task also increments a counter, so that duplicated writes are detected as well as lost ones.
    """

    def __init__(self, database: Client, seed: int, tasks: int = 16) -> None:
        self._database = database
        self._random = Random(seed)
        self._tasks = tasks
        self._ending = False
        self.written: dict[bytes, bytes] = {}
        # By task: what the number must hold at least and at most (a write of unknown outcome leaves both open).
        self.least = [0] * tasks
        self.most = [0] * tasks
        self.troubles: list[str] = []
        self.acknowledged = 0
        self.unknown = 0  # writes whose outcome is unknown
        self.running: asyncio.Task[None]

    async def run(self) -> None:
        """Write until `end` is called."""
        async with asyncio.TaskGroup() as group:
            for task in range(self._tasks):
                group.create_task(self._write(task))

    def end(self) -> None:
        """Start no new writes."""
        self._ending = True

    async def finish(self) -> None:
        """Wait for the writes in progress. Raise the error of any write that failed."""
        self.end()
        await self.running

    async def _write(self, task: int) -> None:
        number = 0
        while not self._ending:
            number += 1
            key, value = b"%d/%d" % (task, number), self._random.randbytes(64)
            try:
                await self._database.put(key, value, timeout=HUNG_SECONDS)
            except OutcomeUnknown:
                self.unknown += 1
                continue
            self.written[key] = value
            self.acknowledged += 1
            try:
                count = await self._database.increment(b"count/%d" % task, timeout=HUNG_SECONDS)
            except OutcomeUnknown:
                self.unknown += 1
                self.most[task] += 1
                continue
            self.acknowledged += 1
            self.most[task] += 1
            if not self.least[task] < count <= self.most[task]:
                self.troubles.append(f"count/{task} is {count}, must be in ({self.least[task]}, {self.most[task]}]")
            self.least[task] = self.most[task] = count

    async def wait_more(self, count: int) -> None:
        """Wait until the given number of further writes has been acknowledged."""
        target, deadline = self.acknowledged + count, time.monotonic() + HUNG_SECONDS
        while self.acknowledged < target:
            assert time.monotonic() < deadline, f"hung: {self.acknowledged} of {target} writes were acknowledged"
            await asyncio.sleep(0.01)

    async def find_lost(self) -> list[str]:
        """End the load, and return the acknowledged writes that linearizable reads don't find."""
        self.end()
        await asyncio.wait([self.running])  # a write under way would change a count that is being compared
        keys = sorted(self.written)
        lost = list(self.troubles)
        for first in range(0, len(keys), 500):
            part = keys[first : first + 500]
            for key, item in zip(part, await self._database.get_many(part, timeout=HUNG_SECONDS), strict=True):
                if item is None or item.value != self.written[key]:
                    lost.append(f"{key!r} is {'gone' if item is None else 'another'}")
        for task in range(self._tasks):
            item = await self._database.get(b"count/%d" % task, timeout=HUNG_SECONDS)
            count = int(item.value) if item is not None else 0
            if not self.least[task] <= count <= self.most[task]:
                lost.append(f"count/{task} is {count}, must be in [{self.least[task]}, {self.most[task]}]")
        return lost


@pytest.fixture
def loaded() -> Callable[..., object]:
    """Return a context manager, `loaded(cluster, seed)`, that writes to the cluster while its block runs."""

    @asynccontextmanager
    async def run(cluster: LocalProcesses, seed: int) -> AsyncIterator[Load]:
        async with connect(cluster.url, timeout=HUNG_SECONDS, tls=cluster.tls) as database:
            load = Load(database, seed)
            load.running = running = asyncio.create_task(load.run())
            try:
                yield load
            finally:
                load.end()
                await asyncio.wait({running}, timeout=2 * HUNG_SECONDS)
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)

    return run
