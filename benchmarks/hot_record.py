"""Callers that all update one record, on three nodes and on PostgreSQL with a synchronous replica, in turns.

    python benchmarks/hot_record.py [--calls 64] [--rounds 3] [--seconds 3] [--systems aegis postgresql] [-o json]

The record has 1 KB. Each update sets one field and adds 1 to another, and the sum is checked at the end. The callers
are asyncio tasks of one process. They use aegis through one shared client, and through a client each; with PostgreSQL,
each has a connection. The servers are those of ycsb.py. Figures are medians, and CPU time is per update.

Needs Linux, Debian's postgresql, and `make bench-peers`. As root, it runs PostgreSQL as `postgres`.
"""

import argparse
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack, ExitStack
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from statistics import median
from typing import Any, NamedTuple

from helpers.python_clients import TIMEOUT_SECONDS
from helpers.ycsb_stores import postgres_connections
from transfers import Figures, measure
from ycsb import INITDB, servers_of

import aegis_replication as aegis
from aegis_replication.cli.loops import run
from aegis_replication.cli.output import print_rows

BODY = "x" * 1000


@dataclass
class Page:
    """The record."""

    visitor: str = ""
    visits: int = 0
    body: str = BODY


class Load(NamedTuple):
    """The update of each caller, and a function that reads the sum."""

    updates: list[Callable[[], Awaitable[Any]]]
    visits: Callable[[], Awaitable[int]]


async def aegis_loads(stack: AsyncExitStack, url: str, callers: int) -> dict[str, Load]:
    """Return the loads with one client and with many, each on a record of its own."""

    async def load(key: str, clients: int) -> Load:
        dbs = [await stack.enter_async_context(aegis.connect(url, timeout=TIMEOUT_SECONDS)) for _ in range(clients)]
        pages = [db.collection("pages/", Page) for db in dbs]
        await pages[0].put(key, Page())

        async def visits() -> int:
            return (await pages[0].get(key)).visits

        changes = {"set": {"visitor": "Ada"}, "increment": {"visits": 1}}
        return Load([partial(pages[n % clients].update, key, **changes) for n in range(callers)], visits)

    return {"aegis, one client": await load("shared", 1), "aegis, a client each": await load("own", callers)}


async def postgres_loads(stack: AsyncExitStack, address: str, callers: int) -> dict[str, Load]:
    """Return the load of one prepared statement."""
    first, *_ = connections = await stack.enter_async_context(postgres_connections(address, callers))
    await first.execute("CREATE TABLE pages (key int PRIMARY KEY, visitor text, visits bigint, body text)")
    await first.execute("INSERT INTO pages VALUES (1, '', 0, $1)", BODY)
    update = "UPDATE pages SET visitor = $1, visits = visits + 1 WHERE key = 1"
    updates = [partial((await each.prepare(update)).fetch, "Ada") for each in connections]
    return {"postgresql": Load(updates, partial(first.fetchval, "SELECT visits FROM pages WHERE key = 1"))}


LOADS = {"aegis": aegis_loads, "postgresql": postgres_loads}


async def compare(servers: Mapping[str, tuple[str, list[int]]], options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return a row of medians for each load. Exits if a record doesn't show the number of its updates."""
    loads: dict[str, tuple[Load, list[int]]] = {}
    samples: dict[str, list[Figures]] = {}
    counts = Counter[str]()

    async def update(name: str, caller: int, *_: int) -> None:
        await loads[name][0].updates[caller]()
        counts[name] += 1

    async with AsyncExitStack() as stack:
        for system, (address, pids) in servers.items():
            loads |= {name: (load, pids) for name, load in (await LOADS[system](stack, address, options.calls)).items()}
        for name, (load, pids) in [*loads.items()] * options.rounds:
            figures = await measure(partial(update, name), pids, options.calls, options.seconds)
            samples.setdefault(name, []).append(figures)
            if (visits := await load.visits()) != counts[name]:
                sys.exit(f"{name}: the record holds {visits} after {counts[name]} updates")
    return [
        {"load": name} | {figure: round(median(each[figure] for each in rounds), 3) for figure in rounds[0]}
        for name, rounds in samples.items()
    ]


def main() -> None:
    """Measure as the command line says, and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--systems", nargs="+", choices=[*LOADS], default=[*LOADS])
    parser.add_argument("--calls", type=int, default=64, help="concurrent calls")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="the length of a sample")
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    if min(options.calls, options.rounds, options.seconds) <= 0:
        parser.error("--calls, --rounds and --seconds must be above 0")
    if "postgresql" in options.systems and not (INITDB and find_spec("asyncpg")):
        parser.error("postgresql or the package asyncpg is missing: install it, or choose other --systems")
    with ExitStack() as stack:
        servers = {name: stack.enter_context(servers_of(name, options.calls)) for name in options.systems}
        print_rows(run(compare(servers, options), "auto"), options.output)


if __name__ == "__main__":
    main()
