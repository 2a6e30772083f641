"""Measure what DryRunFirst and SQLiteEngine cost with a quick handler, and what failing commands cost the others.

Three clusters of three local nodes take turns: a minimal engine on SQLite, the same with dry runs, and SQLiteEngine.
Each figure is the median of the rounds' ratios. CPU time is that of all three nodes.

    python benchmarks/engine_dry_runs.py [--rounds 7] [--seconds 1.5]
"""

import argparse
import asyncio
import sqlite3
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from pathlib import Path
from statistics import median
from typing import NamedTuple

from helpers.usage import cpu_seconds

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, DryRunFirst, TransactionalEngine, handles

CALLERS = 1, 64
SCHEMA = "create table if not exists items (key text primary key, value)"

_numbers = count()


class Insert(Command[None], frozen=True, tag=10):
    """Inserts one number. SQLite raises if it has more than 64 bits."""

    key: str
    value: int


class Inserts:
    """The handler of all engines."""

    db: sqlite3.Connection

    @handles(Insert)
    def _insert(self, command: Insert) -> None:
        self.db.execute("insert into items values (?, ?)", (command.key, command.value))


class Direct(Inserts, TransactionalEngine):
    """A durable engine without any guard, and without dry runs."""

    kind = "direct"

    def open(self, directory: Path) -> None:
        """Open or create the database."""
        self.db = sqlite3.connect(directory / "items.db", isolation_level=None)
        self.db.executescript(f"""
            pragma auto_vacuum = full; pragma journal_mode = wal; pragma synchronous = normal;
            create table if not exists metadata (key blob primary key, value blob); {SCHEMA}
        """)

    def checkpoint(self, directory: Path) -> None:
        """Copy the database."""
        with closing(sqlite3.connect(directory / "items.db")) as copy:
            self.db.backup(copy)

    def digest(self) -> bytes:
        """Return the number of rows, which are only ever added."""
        return ascii(self.db.execute("select max(rowid) from items").fetchone()).encode()

    def close(self) -> None:
        """Close the database."""
        self.db.close()

    def begin(self) -> None:
        """Begin a transaction."""
        self.db.execute("begin")

    def commit(self) -> None:
        """Commit the transaction."""
        self.db.execute("commit")

    def save_metadata(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Store the node's metadata."""
        for key, value in changes.items():
            if value is None:
                self.db.execute("delete from metadata where key = ?", [key])
            else:
                self.db.execute("replace into metadata values (?, ?)", (key, value))

    def load_metadata(self) -> dict[bytes, bytes]:
        """Return the node's metadata."""
        return dict(self.db.execute("select key, value from metadata"))

    def flush(self) -> None:
        """Make all commits durable."""
        self.db.executescript("pragma synchronous = full; pragma user_version = 1; pragma synchronous = normal")


class Tried(Direct, DryRunFirst):
    """The same engine with dry runs."""

    @contextmanager
    def dry_run(self) -> Iterator[None]:
        """Roll back what the handlers do."""
        self.db.execute("begin")
        yield
        self.db.rollback()


class Guarded(SQLiteEngine, Inserts):  # type: ignore[misc]
    """The same table on SQLiteEngine, which has dry runs too."""

    kind = "guarded"
    schema = SCHEMA


class Sample(NamedTuple):
    """The result of one load, counting only good writes."""

    per_second: float
    cpu_seconds_each: float


async def sample(nodes: LocalProcesses, callers: int, seconds: float, has_failures: bool = False) -> Sample:
    """Write for `seconds`. With `has_failures`, every tenth command fails. An error of another ends the benchmark."""

    async def write() -> int:
        written = 0
        while time.monotonic() < began + seconds:
            if (number := next(_numbers)) % 10 == 0 and has_failures:
                with suppress(aegis.InvalidCommand, aegis.OutcomeUnknown):
                    await db.call(Insert("", 2**63))
            else:
                await db.call(Insert(f"{number:010}", number))
                written += 1
        return written

    def used_seconds() -> float:
        return sum(cpu_seconds(node.pid) for node in nodes.nodes.values())

    async with aegis.connect(nodes.url) as db:
        began, used_before = time.monotonic(), used_seconds()
        writes = sum(await asyncio.gather(*(write() for _ in range(callers))))
        return Sample(writes / (time.monotonic() - began), (used_seconds() - used_before) / writes)


async def measure(clusters: list[LocalProcesses], rounds: int, seconds: float) -> None:
    """Print a Markdown table."""
    ratios: dict[tuple[str, int], list[float]] = defaultdict(list)
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", file=sys.stderr)
        for callers in CALLERS:
            direct, tried, guarded = [await sample(nodes, callers, seconds) for nodes in clusters]
            mixed = await sample(clusters[1], callers, seconds, has_failures=True)
            for name, ratio in {
                "CPU time with dry runs, beside none": tried.cpu_seconds_each / direct.cpu_seconds_each,
                "Rate with dry runs, beside none": tried.per_second / direct.per_second,
                "Rate of good writes if 10 % fail their dry runs": mixed.per_second / tried.per_second,
                "CPU time of `SQLiteEngine`, beside dry runs alone": guarded.cpu_seconds_each / tried.cpu_seconds_each,
                "Rate of `SQLiteEngine`, beside dry runs alone": guarded.per_second / tried.per_second,
            }.items():
                ratios[name, callers].append(ratio)
    print("| Ratio | 1 caller | 64 callers |\n| --- | ---: | ---: |")
    for name in dict.fromkeys(name for name, _ in ratios):
        print(f"| {name} | {' | '.join(f'{median(ratios[name, callers]):.2f}' for callers in CALLERS)} |")


def main() -> None:
    """Start the clusters, and measure them."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=1.5, help="of each sample")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="engine-dry-runs-") as directory, ExitStack() as stack:

        def start(engine: str) -> LocalProcesses:
            options = ["--state-machine", f"{Path(__file__).resolve()}:{engine}"]
            nodes = stack.enter_context(LocalProcesses(Path(directory, engine), options=options))
            nodes.start_and_wait()
            return nodes

        asyncio.run(measure([*map(start, ["Direct", "Tried", "Guarded"])], asked.rounds, asked.seconds))


if __name__ == "__main__":
    main()
