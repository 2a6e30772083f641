"""Measure SQLiteEngine on three nodes beside PostgreSQL with two standbys, of which any one must flush.

    python benchmarks/versus_postgres.py [--shards 0 16] [--callers 1 64] [--baseline CHECKOUT ...] [--no-postgres]

The systems take turns, and each figure is the median of the rounds. In the end, the totals of each system must equal
its acknowledged calls. `--baseline` adds clusters whose nodes run another checkout, and prints the medians of the
rounds' ratios. The client is always this checkout's.

Needs Linux, Debian's postgresql, and `make bench-peers`. As root, it runs PostgreSQL as `postgres`.
"""

import argparse
import asyncio
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack
from functools import partial
from importlib.util import find_spec
from itertools import count, product
from operator import truediv
from pathlib import Path
from random import Random
from statistics import median

from helpers.bank import ACCOUNTS, BALANCE, TENANTS, AegisBank, Bank, PostgresBank
from helpers.python_clients import TIMEOUT_SECONDS
from helpers.report import parse_checkout
from helpers.ycsb_stores import postgres_connections
from transfers import cpu_seconds, load, postgres_server
from ycsb import INITDB

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.cli.loops import run

PLAIN, ORM = "helpers.bank:BankEngine", "helpers.orm_bank:OrmBankEngine"
HERE = Path(__file__).resolve().parent
LOADS = "upsert", "transfer", "transfer_in_python", "read", "bulk"
BULK_ROWS = 10_000  # of 100 bytes, in each call of one caller
WARM_UP_SECONDS = 0.15
SETTLE_SECONDS = 0.3  # in which followers and standbys finish the work of a turn, which counts as its CPU time


class System:
    """A bank, its servers' processes, and the samples of its loads."""

    def __init__(self, bank: Bank, pids: list[int]) -> None:
        self.bank, self._pids, self._random, self._keys = bank, pids, Random(1), count()
        self._calls = Counter[str]()
        self.rates: dict[tuple[str, int], list[float]] = defaultdict(list)  # by load and callers; rows for "bulk"
        self.cpu_us: dict[tuple[str, int], list[float]] = defaultdict(list)

    async def _call(self, name: str, caller: int, *_: int) -> None:
        """Make one call of a load."""
        if name == "bulk":
            await self.bank.load({f"{next(self._keys):012}": "v" * 88 for _ in range(BULK_ROWS)})
        else:  # in ascending order, or PostgreSQL's locks could deadlock
            accounts = sorted(self._random.sample(range(ACCOUNTS), 2)) if name.startswith("transfer") else ()
            await getattr(self.bank, name)(caller, self._random.choice(TENANTS), *accounts)
        self._calls[name] += 1

    async def sample(self, name: str, callers: int, seconds: float) -> None:
        """Run a load, and record its rate and the servers' CPU time."""
        used_seconds, calls_before = cpu_seconds(self._pids), self._calls[name]
        call, units = partial(self._call, name), BULK_ROWS if name == "bulk" else 1
        await load(call, callers, WARM_UP_SECONDS)
        began = time.perf_counter()
        calls = len(await load(call, callers, seconds))
        self.rates[name, callers].append(units * calls / (time.perf_counter() - began))
        await asyncio.sleep(SETTLE_SECONDS)
        used_us = 1e6 * (cpu_seconds(self._pids) - used_seconds)
        self.cpu_us[name, callers].append(used_us / units / (self._calls[name] - calls_before))

    async def check(self, name: str) -> None:
        """End the program unless the totals are those of the acknowledged calls."""
        calls, tenants = self._calls, len(TENANTS)
        transfers = calls["transfer"] + calls["transfer_in_python"]
        expected = [tenants + calls["upsert"], tenants * ACCOUNTS * BALANCE, transfers, calls["bulk"] * BULK_ROWS]
        if (found := await self.bank.totals()) != expected:
            sys.exit(f"{name} has the totals {found} instead of {expected}")


async def start_aegis(stack: AsyncExitStack, shards: int, source: Path | None, engine: str = PLAIN) -> System:
    """Start three nodes, which run this checkout unless there is another `source`."""
    path = os.pathsep.join(map(str, filter(None, (source, HERE))))
    nodes = LocalProcesses(
        Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aegis-bank-"))),
        sharding=local_sharding(shards or None, 3),
        options=("--state-machine", engine),
        environment={"PYTHONPATH": path},
    )
    stack.enter_context(nodes).start_and_wait()
    db = await stack.enter_async_context(aegis.connect(nodes.url, timeout=TIMEOUT_SECONDS))
    return System(AegisBank(db), [node.pid for node in nodes.nodes.values()])


async def start_postgres(stack: AsyncExitStack, callers: int) -> System:
    """Start a primary and two standbys."""
    assert INITDB is not None, "PostgreSQL is missing"
    server = partial(postgres_server, INITDB.parent, callers)
    primary, port = stack.enter_context(server())
    standbys = [stack.enter_context(server(port))[0] for _ in range(2)]
    connections = await stack.enter_async_context(postgres_connections(f"127.0.0.1:{port}", callers, standbys=2))
    return System(PostgresBank(connections), [primary, *standbys])


def name_of(shards: int, checkout: str = "") -> str:
    """Return the heading of a cluster's column."""
    return f"{shards or 'default'} shards" + (checkout and f" of {checkout}")


async def compare(options: argparse.Namespace) -> dict[str, System]:
    """Start all systems, and let them take turns."""
    async with AsyncExitStack() as stack:
        systems = {
            name_of(shards, checkout): await start_aegis(stack, shards, source)
            for shards, (checkout, source) in product(options.shards, [("", None), *options.baseline])
        }
        for shards in options.shards if options.orm else ():
            systems[f"{name_of(shards)}, ORM"] = await start_aegis(stack, shards, None, ORM)
        if options.postgres:
            systems["PostgreSQL"] = await start_postgres(stack, max(options.callers))
        for system in systems.values():
            await system.bank.fill()
        for number in range(options.rounds):
            print(f"round {number + 1} of {options.rounds}", file=sys.stderr)
            order = [*systems.values()][:: -1 if number % 2 else 1]  # the first may meet the previous load's backlog
            for name in options.loads:
                for callers, system in product([1] if name == "bulk" else options.callers, order):
                    await system.sample(name, callers, options.seconds)
        for name, system in systems.items():
            await system.check(name)
        return systems


def print_table(title: str, columns: dict[str, dict[tuple[str, int], list[float]]], digits: int = 0) -> None:
    """Print the medians of each column's samples, in Markdown."""
    print(f"\n| {title} | {' | '.join(columns)} |\n| --- |{' ---: |' * len(columns)}")
    for name, callers in next(iter(columns.values())):
        cells = (f"{median(samples[name, callers]):,.{digits}f}" for samples in columns.values())
        print(f"| {name}, {callers} | {' | '.join(cells)} |")


def main() -> None:
    """Print the rates, the CPU times, and the ratios to each baseline."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--shards", type=int, nargs="+", default=[0, 16], help="0 is the default: one that can split")
    parser.add_argument("--callers", type=int, nargs="+", default=[1, 64])
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS)
    parser.add_argument("--baseline", type=parse_checkout, nargs="+", default=[], metavar="CHECKOUT")
    parser.add_argument("--orm", action="store_true", help="add clusters whose upsert and read use SQLAlchemy")
    parser.add_argument("--postgres", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0)
    options = parser.parse_args()
    if options.postgres and not (INITDB and find_spec("asyncpg")):
        parser.error("postgresql or the package asyncpg is missing: install it, or pass --no-postgres")
    systems = run(compare(options), "auto")
    print_table("Per second, by load and callers", {name: each.rates for name, each in systems.items()})
    print_table("Servers' CPU time, in µs", {name: each.cpu_us for name, each in systems.items()}, 1)
    ratios = {
        name_of(shards, checkout): {
            key: [*map(truediv, systems[name_of(shards)].rates[key], rates)]
            for key, rates in systems[name_of(shards, checkout)].rates.items()
        }
        for shards, (checkout, _) in product(options.shards, options.baseline)
    }
    if ratios:
        print_table("Rate, divided by that with", ratios, 2)


if __name__ == "__main__":
    main()
