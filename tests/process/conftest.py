"""Clusters of real processes, and a load that knows what was acknowledged. The only tests on the real clock: they wait
for what they can see, with deadlines so generous that missing one means "hung", and assert on no duration.
"""

import asyncio
import os
import signal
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


@pytest.fixture(scope="session", autouse=True)
def as_in_a_terminal() -> None:
    """A shell's background job ignores Ctrl-C, and so would every node that these tests start."""
    if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def copy_nodes(patch: pytest.MonkeyPatch, launcher: list[str], module: str = "") -> None:
    """Let the nodes of `launcher` begin as copies of a process that has read the program, and run `module` if named."""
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
def copied_nodes(as_in_a_terminal: None) -> Iterator[None]:
    """Nodes of `cluster_of` begin as copies of a process that has read the program; all others as a user's do."""
    with pytest.MonkeyPatch.context() as patch:
        copy_nodes(patch, LAUNCH)
        yield
    ORIGINAL.end()


@pytest.fixture
def all_nodes_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes of LocalProcesses and of `verify` begin as copies too.

    Not for faults of clocks: a copy has chosen its clock before `verify` can replace it.
    """
    for module in PROGRAMS:
        copy_nodes(monkeypatch, [sys.executable, "-m", module], module)


@pytest.fixture
def cluster_of(tmp_path: Path) -> Iterator[ClusterOf]:
    """Makes a cluster that is not started; `changed` names test-only changes (launch_node.py). Killed at the end."""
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


class Load:
    """Tasks that write all the time, each its own keys, and remember every answer.

    Each task also counts up one number, so that a write applied twice is seen as well as one that is lost.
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
        """Until `end`."""
        async with asyncio.TaskGroup() as group:
            for task in range(self._tasks):
                group.create_task(self._write(task))

    def end(self) -> None:
        """Begin nothing new."""
        self._ending = True

    async def finish(self) -> None:
        """Wait for the writes under way. Raises the error of any write that failed."""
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
        """Until so many more writes were acknowledged."""
        target, deadline = self.acknowledged + count, time.monotonic() + HUNG_SECONDS
        while self.acknowledged < target:
            assert time.monotonic() < deadline, f"hung: {self.acknowledged} of {target} writes were acknowledged"
            await asyncio.sleep(0.01)

    async def find_lost(self) -> list[str]:
        """End the load, and return what was acknowledged and isn't there, by linearizable reads."""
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
    """`async with loaded(cluster, seed) as load`: writes go on while the block runs."""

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
