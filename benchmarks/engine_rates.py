"""How fast are the databases of examples/sql_engine.py and duckdb_engine.py?

Each sample has new nodes with the default settings. The contenders take turns, and the table has their medians. It
includes dqlite if `dqlite-benchmark` is on PATH (Debian: go-dqlite), and DuckDB after `make demo-duckdb`.
"""

import argparse
import asyncio
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

from helpers import sql_loads
from helpers.sql_loads import ENGINE, KEY_BYTES, VALUE_BYTES, WITHOUT_READERS, Execute

from aegis_replication import Client, connect
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports

TIMEOUT_SECONDS = 600.0
WARM_UP_SECONDS = 0.1

Rates = dict[str, float]  # per second, by load
Loads = dict[str, tuple[Callable[[], Any], int]]  # by name: the function that makes a request, and how many callers

QUICK: Loads = {
    "lookups, 64 callers": (sql_loads.new_lookup, 64),
    "inserts, 1 caller": (sql_loads.new_insert, 1),
    "inserts, 64 callers": (sql_loads.new_insert, 64),
}
HEAVY: Loads = {"heavy queries, 4 callers": (sql_loads.new_join, 4)}


def main() -> None:
    """Measure the contenders in turns, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--parts", nargs="+", choices=(parts := ["quick", "dqlite", "readers", "duckdb"]), default=parts
    )
    parser.add_argument("--seconds", type=int, default=2, help="of each sample of SQLite")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--directory", type=Path, help="where the data goes; by default with the temporary files")
    asked = parser.parse_args()
    contenders = _contenders(asked.parts, asked.seconds)
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for name, measure in contenders * asked.rounds:
        with tempfile.TemporaryDirectory(prefix="engine-rates-", dir=asked.directory) as root:
            for load, rate in measure(Path(root)).items():
                samples[name][load].append(rate)
                print(f"{name}: {load}: {rate:,.1f}", file=sys.stderr)
    ours = samples.pop("engine")
    compared = {load for loads in samples.values() for load in loads}
    print("| Load | Beside | Engine, per second | The other | Ratio |\n| --- | --- | ---: | ---: | ---: |")
    for load in (load for load in ours if load not in compared):
        print(f"| {load} | | {median(ours[load]):,.1f} | | |")
    for name, loads in samples.items():
        for load, rates in loads.items():
            our_rate, rate = median(ours[load]), median(rates)
            print(f"| {load} | {name} | {our_rate:,.1f} | {rate:,.1f} | {our_rate / rate:.2f} |")


def _contenders(parts: list[str], seconds: int) -> list[tuple[str, Callable[[Path], Rates]]]:
    """Return the name of each contender, with the function that takes one sample in a directory."""
    found: list[tuple[str, Callable[[Path], Rates]]] = []
    if {"quick", "dqlite"} & {*parts}:
        found.append(("engine", partial(_sql_rates, ENGINE, 3, QUICK, seconds)))
    if "dqlite" in parts and shutil.which("dqlite-benchmark"):
        found.append(("dqlite", lambda root: {"inserts, 1 caller": _dqlite_rate(1, root, seconds)}))
        found.append(("dqlite", lambda root: {"inserts, 64 callers": _dqlite_rate(64, root, seconds)}))
    if "readers" in parts:
        found.append(("engine", partial(_sql_rates, ENGINE, 1, HEAVY, seconds)))
        found.append(("no readers", partial(_sql_rates, WITHOUT_READERS, 1, HEAVY, seconds)))
    if "duckdb" in parts and find_spec("duckdb"):
        from helpers import duckdb_rates

        loads = ["rows of bulk loads", "analytic queries"]
        found.append(("engine", lambda root: dict(zip(loads, duckdb_rates.on_a_node(root), strict=True))))
        found.append(("plain DuckDB", lambda root: dict(zip(loads, duckdb_rates.plain(root), strict=True))))
    return found or sys.exit("DuckDB isn't installed: run `make demo-duckdb`")


def _sql_rates(machine: str, nodes: int, loads: Loads, seconds: int, root: Path) -> Rates:
    """Return the rates of one client under each load, one after the other."""

    async def measure(url: str) -> Rates:
        async with connect(url, timeout=TIMEOUT_SECONDS) as db:
            await db.call(Execute(sql_loads.CREATE))
            await db.call(Execute(sql_loads.CREATE_READ_TABLE))
            for load in loads.values():
                await sql_rate(db, *load, WARM_UP_SECONDS)
            return {name: await sql_rate(db, *load, seconds) for name, load in loads.items()}

    with LocalProcesses(root, count=nodes, options=["--state-machine", machine]) as cluster:
        cluster.start_and_wait()
        cluster.wait_caught_up()
        return asyncio.run(measure(cluster.url))


async def sql_rate(db: Client, new_request: Callable[[], Any], callers: int, seconds: float) -> float:
    """Return the requests per second of so many tasks."""
    send = db.call if isinstance(new_request(), Execute) else db.query
    return await call_rate(lambda: send(new_request()), callers, seconds)


async def call_rate(call: Callable[[], Awaitable[Any]], callers: int, seconds: float) -> float:
    """Return the calls per second of so many tasks."""
    start = time.monotonic()

    async def count_replies() -> int:
        count = 0
        while time.monotonic() < start + seconds:
            await call()
            count += 1
        return count

    return sum(await asyncio.gather(*(count_replies() for _ in range(callers)))) / (time.monotonic() - start)


def _dqlite_rate(callers: int, root: Path, seconds: int) -> float:
    """Return the successful inserts per second of so many workers, which run in the process of dqlite's leader."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    driver = ["--driver", "--cluster", ",".join(addresses), "--duration", str(seconds), "--workers", str(callers)]
    driver += ["--key-size", str(KEY_BYTES), "--value-size", str(VALUE_BYTES)]
    with ExitStack() as stack:
        nodes = []
        for address in addresses:
            role = driver if address == addresses[0] else ["--join", addresses[0]]
            command = ["dqlite-benchmark", "--dir", str(root), "--db", address, *role]
            nodes.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)))
            stack.callback(nodes[-1].kill)
            time.sleep(0.5)  # one joins at a time
        if nodes[0].wait(TIMEOUT_SECONDS):
            raise SystemExit("dqlite-benchmark has failed")
        # Each worker's file begins with "n 210", the number of its successes.
        results = Path(root, addresses[0], "results").glob("*-exec-*")
        return sum(int(path.read_text().split(maxsplit=2)[1]) for path in results) / seconds


if __name__ == "__main__":
    main()
