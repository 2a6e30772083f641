"""Measure what DryRunFirst costs a SQLite engine with a quick handler, and what failing commands cost the others.

Two clusters of three local nodes, with and without the base, take turns. Each figure is the median of the rounds'
ratios. CPU time is that of all three nodes for one insert.

    python benchmarks/engine_dry_runs.py [--rounds 7] [--seconds 1.5]
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from statistics import median
from typing import NamedTuple

from helpers.growing_rows import Rows
from helpers.usage import cpu_seconds

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.storage_engine import Command, DryRunFirst, handles

_numbers = count()


class Insert(Command[None], frozen=True, tag=10):
    """Inserts one number. SQLite raises if it has more than 64 bits."""

    key: str
    value: int


class Direct(Rows):
    """The engine without dry runs."""

    @handles(Insert)
    def _insert(self, command: Insert) -> None:
        self.db.execute("insert into items values (?, ?)", (command.key, command.value))


class Tried(Direct, DryRunFirst):
    """The engine with dry runs."""

    @contextmanager
    def dry_run(self) -> Iterator[None]:
        """Roll back what the handlers do."""
        self.db.execute("begin")
        yield
        self.db.rollback()


class Sample(NamedTuple):
    """The result of one load, counting only good writes."""

    per_second: float
    cpu_seconds_each: float


async def sample(nodes: LocalProcesses, callers: int, seconds: float, *, has_failures: bool = False) -> Sample:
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


async def measure(direct: LocalProcesses, tried: LocalProcesses, rounds: int, seconds: float) -> None:
    """Print a Markdown table."""
    ratios: dict[int, list[tuple[float, float, float]]] = defaultdict(list)
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", file=sys.stderr)
        for callers in 1, 64:
            without, good = await sample(direct, callers, seconds), await sample(tried, callers, seconds)
            mixed = await sample(tried, callers, seconds, has_failures=True)
            cpu = good.cpu_seconds_each / without.cpu_seconds_each
            ratios[callers].append((cpu, good.per_second / without.per_second, mixed.per_second / good.per_second))
    print("| Callers | CPU time with the base | Rate with the base | Rate of good writes if 10 % fail |")
    print("| ---: | ---: | ---: | ---: |")
    for callers, rows in ratios.items():
        print(f"| {callers} | {' | '.join(f'{median(column):.2f}' for column in zip(*rows, strict=True))} |")


def main() -> None:
    """Start both clusters, and measure them."""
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

        asyncio.run(measure(start("Direct"), start("Tried"), asked.rounds, asked.seconds))


if __name__ == "__main__":
    main()
