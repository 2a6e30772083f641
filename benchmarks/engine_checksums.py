"""Measure what the checksums of SQLiteEngine's recordings cost, beside a cluster whose recordings have none.

Two clusters of three local nodes take turns. The second is held at entry format 15, or runs the release in `--beside`.
Each figure is the median of the rounds. CPU time is that of all three nodes.

    python benchmarks/engine_checksums.py [--beside DIRECTORY/src] [--rounds 7] [--seconds 1.5]
"""

import argparse
import asyncio
import tempfile
import time
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from statistics import median

from helpers.usage import cpu_seconds

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.sqlite import RecordedSQLiteEngine
from aegis_replication.storage_engine import Command, handles

LOADS = {"Upsert, 64 callers": (64, 1), "Bulk row, 1 caller with 5,000": (1, 5000), "Bulk row, 8 with 500": (8, 500)}


class Upsert(Command[None], frozen=True, tag=1):
    """Counts one of 1,000 keys."""

    key: str


class Load(Command[None], frozen=True, tag=2):
    """Inserts rows."""

    rows: list[tuple[str, str]]


class Items(RecordedSQLiteEngine):
    """An engine with the former name of the base, which also records in format 15 and in release 0.10.0."""

    kind = "items"
    schema = "create table counts (key text primary key, count); create table items (key text primary key, value)"

    @handles(Upsert)
    def _upsert(self, command: Upsert) -> None:
        self.db.execute("insert into counts values (?, 1) on conflict do update set count = count + 1", [command.key])

    @handles(Load)
    def _load(self, command: Load) -> None:
        self.db.executemany("insert into items values (?, ?)", command.rows)


_numbers = count()


async def sample(nodes: LocalProcesses, callers: int, rows: int, seconds: float) -> float:
    """Write for `seconds`, and return the CPU time for each row, in microseconds."""

    async def write() -> int:
        written = 0
        while time.monotonic() < until:
            if rows == 1:
                await db.call(Upsert(f"key{next(_numbers) % 1000}"))
            else:
                await db.call(Load([(f"{next(_numbers):012}", "v" * 80) for _ in range(rows)]))
            written += rows
        return written

    def used_seconds() -> float:
        return sum(cpu_seconds(node.pid) for node in nodes.nodes.values())

    async with aegis.connect(nodes.url) as db:
        until, used_before = time.monotonic() + seconds, used_seconds()
        written = sum(await asyncio.gather(*(write() for _ in range(callers))))
        await asyncio.sleep(0.3)  # in which the followers catch up
        return 1e6 * (used_seconds() - used_before) / written


async def measure(clusters: list[LocalProcesses], rounds: int, seconds: float) -> None:
    """Print a Markdown table."""
    print("| Load | With checksums, µs | Without, µs | Ratio |\n| --- | ---: | ---: | ---: |")
    for name, load in LOADS.items():
        turns = [[await sample(nodes, *load, seconds) for nodes in clusters] for _ in range(rounds)]
        checked, plain = map(median, zip(*turns, strict=True))
        print(f"| {name} | {checked:.1f} | {plain:.1f} | {median(first / second for first, second in turns):.2f} |")


def main() -> None:
    """Start the clusters, and measure them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--beside", type=Path, help="the source directory of release 0.10.0")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each sample")
    asked = parser.parse_args()
    other = {"PYTHONPATH": str(asked.beside.resolve())} if asked.beside else {"AEGIS_RAFT__FORMAT_HIGHEST": "15"}
    options = ["--state-machine", f"{Path(__file__).resolve()}:Items"]
    with tempfile.TemporaryDirectory(prefix="engine-checksums-") as directory, ExitStack() as stack:
        clusters = []
        for name, environment in ("checked", {}), ("plain", other):
            nodes = LocalProcesses(Path(directory, name), options=options, environment=environment)
            stack.enter_context(nodes).start_and_wait()
            clusters.append(nodes)
        asyncio.run(measure(clusters, asked.rounds, asked.seconds))


if __name__ == "__main__":
    main()
