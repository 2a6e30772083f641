"""What do waiting queries cost the node of a storage engine, beside writes and while it is idle?

Samples of writes with and without waiters take turns, and the table has their medians. Each idle time is one sample,
which by default spans one renewal of every wait.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from statistics import median

from aegis_replication import Client, connect
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.state_machine._requests import HOLD_SECONDS
from aegis_replication.storage_engine import Command, NotYet, Query, StorageEngine, handles

TIMEOUT_SECONDS = 600.0
WARM_UP_SECONDS = 0.2


class Add(Command[int]):
    """Increments the counter."""


class Above(Query[int]):
    """Waits until the counter exceeds `count`."""

    count: int


class Runs(Query[int]):
    """Returns how often `Above` has run."""


class Counter(StorageEngine):
    """An engine whose writes are as cheap as possible, so that they hide no cost."""

    kind = "counter"

    def open(self, directory: Path) -> None:
        """Load the counter."""
        path, self.runs = directory / "count", 0
        self.count = int(path.read_text()) if path.exists() else 0

    def checkpoint(self, directory: Path) -> None:
        """Save the counter."""
        (directory / "count").write_text(str(self.count))

    def digest(self) -> bytes:
        """Return the counter."""
        return b"%d" % self.count

    def close(self) -> None:
        """Do nothing."""

    @handles(Add)
    def _add(self, command: Add) -> int:
        self.count += 1
        return self.count

    @handles(Above)
    def _above(self, query: Above) -> int:
        self.runs += 1
        if self.count <= query.count:
            raise NotYet
        return self.count

    @handles(Runs)
    def _runs(self, query: Runs) -> int:
        return self.runs


def main() -> None:
    """Start a node, and print a table of its costs."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--waiters", type=int, default=1000)
    parser.add_argument("--callers", type=int, default=16, help="that write")
    parser.add_argument("--seconds", type=float, default=1.0, help="of each sample of writes")
    parser.add_argument("--idle-seconds", type=float, default=HOLD_SECONDS + 0.5)
    parser.add_argument("--rounds", type=int, default=5)
    asked = parser.parse_args()
    options = ["--state-machine", f"{Path(__file__).resolve()}:Counter"]
    with tempfile.TemporaryDirectory() as root, LocalProcesses(Path(root), count=1, options=options) as cluster:
        cluster.start_and_wait()
        asyncio.run(_compare(cluster.url, cluster.nodes["n1"].cpu_seconds, asked))


async def _compare(url: str, cpu_seconds: Callable[[], float], asked: argparse.Namespace) -> None:
    """Measure the node with and without waiters."""
    samples: dict[int, list[tuple[float, float]]] = {0: [], asked.waiters: []}
    for count in [*samples] * asked.rounds:
        async with _client_with_waiters(url, count) as db:
            await _write(db, asked.callers, WARM_UP_SECONDS)
            before = cpu_seconds()
            writes = await _write(db, asked.callers, asked.seconds)
            samples[count].append((writes / asked.seconds, 1e6 * (cpu_seconds() - before) / writes))
    print("| Waiters | Writes per second | CPU per write, µs | Ratio | Idle CPU, ms per second |")
    print("| ---: | ---: | ---: | ---: | ---: |")
    for count, seconds in (0, asked.idle_seconds / 8), (asked.waiters, asked.idle_seconds):
        async with _client_with_waiters(url, count):
            before = cpu_seconds()
            await asyncio.sleep(seconds)
            idle = 1000 * (cpu_seconds() - before) / seconds
        rate, cost = map(median, zip(*samples[count], strict=True))
        ratio = cost / median(each for _, each in samples[0])
        print(f"| {count:,} | {rate:,.0f} | {cost:.0f} | {ratio:.2f} | {idle:.1f} |")


@asynccontextmanager
async def _client_with_waiters(url: str, count: int) -> AsyncIterator[Client]:
    """Yield a client once the node holds `count` of its queries, which no write answers."""
    async with connect(url, timeout=TIMEOUT_SECONDS) as db, asyncio.TaskGroup() as group:
        runs = await db.query(Runs()) + 2 * count  # an ordinary read and a poll
        waiters = [group.create_task(db.query(Above(10**12 + each))) for each in range(count)]
        while await db.query(Runs()) < runs:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        yield db
        for waiter in waiters:
            waiter.cancel()


async def _write(db: Client, callers: int, seconds: float) -> int:
    """Return how many writes so many tasks have made."""
    first, end = await db.call(Add()), time.monotonic() + seconds

    async def keep_writing() -> None:
        while time.monotonic() < end:
            await db.call(Add())

    await asyncio.gather(*(keep_writing() for _ in range(callers)))
    return await db.call(Add()) - first


if __name__ == "__main__":
    main()
