"""How fast is the database of examples/replicated_sql.py beside dqlite, and what does it cost to copy a large one?

`--what rates`: inserts per second on three nodes, in turns with `dqlite-benchmark` from PATH (Debian: go-dqlite).
`--what transfer`: a database is filled, and a fourth node joins under load. All settings are the defaults. Linux.
`--what move`: one of four shards is filled, and moves from its leader to a fourth node under load on all shards. Linux.
"""

import argparse
import asyncio
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path
from runpy import run_path
from statistics import median
from typing import Any

import msgspec
from usage import peak_resident_bytes

from aegis_replication import Client, Sharding, connect
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports
from aegis_replication.cluster import Cluster

EXAMPLE = Path(__file__).resolve().parents[1] / "examples" / "replicated_sql.py"
Execute = run_path(str(EXAMPLE))["Execute"]

MEBIBYTE = 1024 * 1024
KEY_BYTES, VALUE_BYTES = 32, 256
CALLERS = (1, 64)
FILL_ROWS, FILL_VALUE_BYTES = 128, 1000  # of each statement that fills the database
LOAD_CALLERS, LOAD_PAUSE_SECONDS = 8, 0.01
SHARDS, SHARD_FILL_ROWS = 4, 500
TIMEOUT_SECONDS = 600.0

CANDIDACY = re.compile(r"group=(\d+) .* role=candidate (.*)")  # in a node's log

# The table and the statement of dqlite-benchmark.
CREATE = "create table model (key text, value text, unique(key))"
INSERT = "insert or replace into model (key, value) values (?, ?)"


def main() -> None:
    """Measure what was asked for, and print it as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--what", choices=["rates", "transfer", "move"], default="rates")
    parser.add_argument("--seconds", type=int, default=3, help="of each sample")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--state-mib", type=int, default=1024, help="of the database; the disk needs 8 times as much")
    parser.add_argument("--rows", type=int, default=1_000_000, help="of the shard that moves")
    parser.add_argument("--after-seconds", type=int, default=30, help="for which the load continues after the transfer")
    parser.add_argument("--directory", type=Path, help="where the data goes; by default with the temporary files")
    asked = parser.parse_args()
    figures = {
        "python": platform.python_version(),
        "cores": os.cpu_count(),
        "load_before": round(os.getloadavg()[0], 1),
    }
    figures |= {"rates": _rates, "transfer": _transfer, "move": _move}[asked.what](asked)
    print(msgspec.json.format(msgspec.json.encode(figures), indent=2).decode())


@contextmanager
def _cluster(asked: argparse.Namespace, sharding: Sharding | None = None) -> Iterator[LocalProcesses]:
    """Run three nodes with the example's machine, and remove their data at the end."""
    options = ["--state-machine", f"{EXAMPLE}:sql"]
    if sharding:
        options += ["--log-level", "debug"]  # adds only the changes of shards' roles and members
    with (
        tempfile.TemporaryDirectory(prefix="replicated-sql-", dir=asked.directory) as root,
        LocalProcesses(Path(root), sharding=sharding, options=options) as cluster,
    ):
        cluster.start_and_wait()
        cluster.wait_caught_up()
        yield cluster


async def _insert(db: Client, shard: int | None = None) -> None:
    """Insert a row with a random key."""
    await db.call(Execute(INSERT, (os.urandom(KEY_BYTES // 2).hex(), "v" * VALUE_BYTES)), shard=shard)


# --- rates -----------------------------------------------------------------------------------------------------------


def _rates(asked: argparse.Namespace) -> dict[str, Any]:
    """Return the median rate of each system and number of callers. Each sample has a new cluster."""
    systems = {"aegis": _aegis_rate} | ({"dqlite": _dqlite_rate} if shutil.which("dqlite-benchmark") else {})
    samples: dict[str, dict[int, list[int]]] = {name: {callers: [] for callers in CALLERS} for name in systems}
    for _ in range(asked.rounds):
        for callers in CALLERS:
            for name, measure in systems.items():
                samples[name][callers].append(round(measure(asked, callers)))
    rates = {name: {callers: median(each) for callers, each in samples[name].items()} for name in systems}
    return {"inserts_per_second": rates, "samples": samples, "left_out": sorted({"dqlite"} - systems.keys())}


def _aegis_rate(asked: argparse.Namespace, callers: int) -> float:
    """Return the inserts per second of so many tasks of one client."""

    async def call_until(db: Client, end: float) -> int:
        count = 0
        while time.monotonic() < end:
            await _insert(db)
            count += 1
        return count

    async def measure(url: str) -> float:
        async with connect(url, timeout=TIMEOUT_SECONDS) as db:
            await db.call(Execute(CREATE))
            start = time.monotonic()
            counts = await asyncio.gather(*(call_until(db, start + asked.seconds) for _ in range(callers)))
            return sum(counts) / (time.monotonic() - start)

    with _cluster(asked) as cluster:
        return asyncio.run(measure(cluster.url))


def _dqlite_rate(asked: argparse.Namespace, callers: int) -> float:
    """Return the successful inserts per second of so many workers, which run in the process of dqlite's leader."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
    driver = ["--driver", "--cluster", ",".join(addresses), "--duration", str(asked.seconds), "--workers", str(callers)]
    driver += ["--key-size", str(KEY_BYTES), "--value-size", str(VALUE_BYTES)]
    with tempfile.TemporaryDirectory(prefix="dqlite-", dir=asked.directory) as root, ExitStack() as stack:
        nodes = []
        for address in addresses:
            role = driver if address == addresses[0] else ["--join", addresses[0]]
            command = ["dqlite-benchmark", "--dir", root, "--db", address, *role]
            nodes.append(stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL)))
            stack.callback(nodes[-1].kill)
            time.sleep(0.5)  # one joins at a time
        if nodes[0].wait(TIMEOUT_SECONDS):
            raise SystemExit("dqlite-benchmark has failed")
        # Each worker's file begins with "n 210", the number of its successes.
        results = Path(root, addresses[0], "results").glob("*-exec-*")
        return sum(int(path.read_text().split(maxsplit=2)[1]) for path in results) / asked.seconds


# --- a transfer ------------------------------------------------------------------------------------------------------


def _transfer(asked: argparse.Namespace) -> dict[str, Any]:
    """Return the figures of a node that joins a large database under load."""
    with _cluster(asked) as cluster:
        return asyncio.run(_fill_and_join(cluster, asked))


async def _fill_and_join(cluster: LocalProcesses, asked: argparse.Namespace) -> dict[str, Any]:
    """Fill the database, add a node under load, and return the figures."""
    answered: list[float] = []
    over = asyncio.Event()

    async def load() -> None:
        while not over.is_set():
            await _insert(db)
            answered.append(time.monotonic())
            await asyncio.sleep(LOAD_PAUSE_SECONDS)

    first_term = cluster.terms()[1]
    async with connect(cluster.url, timeout=TIMEOUT_SECONDS) as db, asyncio.TaskGroup() as tasks:
        await db.call(Execute(CREATE))
        await _fill(db, asked.state_mib)
        filled_term = cluster.terms()[1]
        for _ in range(LOAD_CALLERS):
            tasks.create_task(load())
        seconds = await asyncio.to_thread(_join, cluster, "n4")
        await asyncio.sleep(asked.after_seconds)
        over.set()

    def file_mib(pattern: str) -> dict[str, int]:
        sizes = {
            name: [p.stat().st_size for p in node.directory.rglob(pattern)] for name, node in cluster.nodes.items()
        }
        return {name: sum(each) // MEBIBYTE for name, each in sizes.items()}

    return {
        "transfer_seconds": round(seconds, 1),
        "elections_while_filling": filled_term - first_term,
        "elections": cluster.terms()[1] - filled_term,
        "inserts_per_second": round(len(answered) / (answered[-1] - answered[0])),
        "longest_gap_ms": round(1000 * max(later - earlier for earlier, later in pairwise(answered))),
        "leader": cluster.wait_leader(),
        "peak_resident_mib": {name: peak_resident_bytes(node.pid) // MEBIBYTE for name, node in cluster.nodes.items()},
        "database_mib": file_mib("*.db"),
        "sqlite_log_mib": file_mib("*.db-wal"),
    }


async def _fill(db: Client, mebibytes: int) -> None:
    """Insert so many MiB of values."""
    statement = "insert into filling values " + ", ".join(["(?)"] * FILL_ROWS)
    remaining, start = iter(range(mebibytes * MEBIBYTE // (FILL_ROWS * FILL_VALUE_BYTES))), time.monotonic()

    async def write() -> None:
        for _ in remaining:
            await db.call(Execute(statement, [os.urandom(FILL_VALUE_BYTES) for _ in range(FILL_ROWS)]))

    await db.call(Execute("create table filling (value blob)"))
    await asyncio.gather(*(write() for _ in range(4)))
    print(f"{mebibytes} MiB written in {time.monotonic() - start:.0f} s", file=sys.stderr)


def _join(cluster: LocalProcesses, name: str) -> float:
    """Start a new node, and return the seconds until it votes and has applied what was committed at its start."""
    goal, start = cluster.reports()[cluster.wait_leader()].home.committed_index, time.monotonic()
    node = cluster.add(name)
    node.start()
    while node.is_running and time.monotonic() - start < TIMEOUT_SECONDS:
        report = cluster.reports([name]).get(name)
        if report and report.home.applied_index >= goal and report.home.membership == "voter":
            return time.monotonic() - start
        time.sleep(0.2)
    raise SystemExit(f"{name} has not caught up: {node.log_tail()}")


# --- a move of a shard -----------------------------------------------------------------------------------------------


def _move(asked: argparse.Namespace) -> dict[str, Any]:
    """Return the figures of a large shard that moves under load. Automatic balancing is off, so no other one moves."""
    with _cluster(asked, Sharding(shard_count=SHARDS)) as cluster:
        return asyncio.run(_fill_and_move(cluster, asked))


async def _fill_and_move(cluster: LocalProcesses, asked: argparse.Namespace) -> dict[str, Any]:
    """Fill the first shard, move its leader's replica to a new node under load, and return the figures."""
    over = asyncio.Event()

    async def load(shard: int) -> None:
        while not over.is_set():
            await _insert(db, shard)
            answered[shard].append(time.monotonic())
            await asyncio.sleep(LOAD_PAUSE_SECONDS)

    def peak_mib() -> dict[str, int]:
        return {name: peak_resident_bytes(node.pid) // MEBIBYTE for name, node in cluster.nodes.items()}

    async with connect(cluster.url, timeout=TIMEOUT_SECONDS) as db, asyncio.TaskGroup() as tasks:
        manager = Cluster(db)
        answered: dict[int, list[float]] = {
            row.id: [] for row in (await manager.set_policy(auto_rebalance=False)).shards
        }
        large, at_start = min(answered), _candidacies(cluster)
        for shard in answered:
            await db.call(Execute(CREATE), shard=shard)
        await _fill_shard(db, large, asked.rows)
        cluster.add("n4").start()
        [row] = [row for row in (await asyncio.to_thread(cluster.wait_at_rest)).shards if row.id == large]
        filled, peaks_before, start = _candidacies(cluster), peak_mib(), time.monotonic()
        for shard in [*answered] * (LOAD_CALLERS // SHARDS):
            tasks.create_task(load(shard))
        await manager.move(large, row.voters[0], "n4")
        seconds = time.monotonic() - start
        await asyncio.sleep(asked.after_seconds)
        over.set()

    def by_group(counts: Counter[tuple[int, bool]], *, is_planned: bool) -> dict[int | str, int]:
        return {group or "catalog": counts[group, is_planned] for group in (0, *answered)}

    moved = _candidacies(cluster) - filled
    return {
        "rows": asked.rows,
        "shard": large,
        "shard_mib": row.size_bytes // MEBIBYTE,
        "source": row.voters[0],
        "by_snapshot": "snapshot from" in cluster.nodes["n4"].log_path.read_text(),
        "move_seconds": round(seconds, 1),
        "elections_while_filling": by_group(filled - at_start, is_planned=False),
        "elections": by_group(moved, is_planned=False),
        "leadership_transfers": by_group(moved, is_planned=True),
        "inserts_per_second": round(sum(map(len, answered.values())) / (time.monotonic() - start)),
        "longest_gap_ms": {
            shard: round(1000 * max(later - earlier for earlier, later in pairwise([start, *times])))
            for shard, times in answered.items()
        },
        "peak_resident_mib_before": peaks_before,
        "peak_resident_mib": peak_mib(),
    }


async def _fill_shard(db: Client, shard: int, rows: int) -> None:
    """Insert so many rows. The client sends each value, so that the log is as large as a real load makes it."""
    remaining, start = iter(range(0, rows, SHARD_FILL_ROWS)), time.monotonic()

    async def write() -> None:
        for first in remaining:
            values = [os.urandom(VALUE_BYTES) for _ in range(min(SHARD_FILL_ROWS, rows - first))]
            await db.call(
                Execute("insert into filling values " + ", ".join(["(?)"] * len(values)), values), shard=shard
            )

    await db.call(Execute("create table filling (value blob)"), shard=shard)
    await asyncio.gather(*(write() for _ in range(4)))
    print(f"{rows:,} rows written in {time.monotonic() - start:.0f} s", file=sys.stderr)


def _candidacies(cluster: LocalProcesses) -> Counter[tuple[int, bool]]:
    """Count the elections in the nodes' logs, by group and by whether a leader had asked for them."""
    logs = "".join(node.log_path.read_text() for node in cluster.nodes.values())
    return Counter((int(group), "transferred leadership" in why) for group, why in CANDIDACY.findall(logs))


if __name__ == "__main__":
    main()
