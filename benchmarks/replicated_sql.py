"""Measure the cost of indexing or copying a large database of examples/sql_engine.py.

`--what index`: a table is filled, and gets an index under load. All settings are the defaults. Linux.
`--what transfer`: a database is filled, and a fourth node joins under load. All settings are the defaults. Linux.
`--what move`: one of four shards is filled, and moves from its leader to a fourth node under load on all shards. Linux.
"""

import argparse
import asyncio
import os
import platform
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
from helpers.sql_loads import CREATE, ENGINE, VALUE_BYTES, Execute, new_insert
from helpers.usage import peak_resident_bytes

from aegis_replication import Client, Sharding, connect
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cluster import Cluster

MEBIBYTE = 1024 * 1024
FILL_ROWS, FILL_VALUE_BYTES = 128, 1000  # of each statement that fills the database
INDEX_FILL_ROWS = 100_000
LOAD_CALLERS, LOAD_PAUSE_SECONDS = 8, 0.01
SHARDS, SHARD_FILL_ROWS = 4, 500
TIMEOUT_SECONDS = 600.0

CANDIDACY = re.compile(r"group=(\d+) .* role=candidate (.*)")  # in a node's log


def main() -> None:
    """Measure what was asked for, and print it as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--what", choices=["index", "transfer", "move"], default="index")
    parser.add_argument("--state-mib", type=int, default=1024, help="of the database; the disk needs 8 times as much")
    parser.add_argument("--rows", type=int, default=1_000_000, help="of the indexed table, or the moved shard")
    parser.add_argument("--after-seconds", type=int, default=30, help="for which the load continues after the transfer")
    parser.add_argument("--directory", type=Path, help="where the data goes; by default with the temporary files")
    asked = parser.parse_args()
    figures = {
        "python": platform.python_version(),
        "cores": os.cpu_count(),
        "load_before": round(os.getloadavg()[0], 1),
    }
    figures |= {"index": _index, "transfer": _transfer, "move": _move}[asked.what](asked)
    print(msgspec.json.format(msgspec.json.encode(figures), indent=2).decode())


@contextmanager
def _cluster(asked: argparse.Namespace, sharding: Sharding | None = None) -> Iterator[LocalProcesses]:
    """Run three nodes with the example's machine, and remove their data at the end."""
    options = ["--state-machine", ENGINE]
    if sharding:
        options += ["--log-level", "debug"]  # adds only the changes of shards' roles and members
    with (
        tempfile.TemporaryDirectory(prefix="replicated-sql-", dir=asked.directory) as root,
        LocalProcesses(Path(root), sharding=sharding, options=options) as cluster,
    ):
        cluster.start_and_wait()
        cluster.wait_caught_up()
        yield cluster


async def _insert_until(over: asyncio.Event, db: Client, answered: list[float], shard: int | None = None) -> None:
    """Insert rows with pauses, and add the time of each reply to `answered`."""
    while not over.is_set():
        await db.call(new_insert(), shard=shard)
        answered.append(time.monotonic())
        await asyncio.sleep(LOAD_PAUSE_SECONDS)


# --- an index --------------------------------------------------------------------------------------------------------


def _index(asked: argparse.Namespace) -> dict[str, Any]:
    """Return the figures of a large table that gets an index under load."""
    with _cluster(asked) as cluster:
        return asyncio.run(_fill_and_index(cluster, asked.rows))


async def _fill_and_index(cluster: LocalProcesses, rows: int) -> dict[str, Any]:
    """Fill a table with text in a scattered order, index it under load, and return the figures."""
    fill = """
        with recursive numbers (n) as (select ? union all select n + 1 from numbers limit ?)
        insert into filling select printf('%032x', n * 2654435761 % 4294967296) from numbers
    """
    first_term, answered, over = cluster.terms()[1], list[float](), asyncio.Event()
    async with connect(cluster.url, timeout=TIMEOUT_SECONDS) as db, asyncio.TaskGroup() as tasks:
        await db.call(Execute(CREATE))
        await db.call(Execute("create table filling (value text)"))
        for _ in range(LOAD_CALLERS):
            tasks.create_task(_insert_until(over, db, answered))
        for first in range(0, rows, INDEX_FILL_ROWS):
            await db.call(Execute(fill, (first, min(INDEX_FILL_ROWS, rows - first))))
        print(f"{rows:,} rows written", file=sys.stderr)
        start = time.monotonic()
        await db.call(Execute("create index by_value on filling (value)"))
        seconds = time.monotonic() - start
        over.set()
    await asyncio.to_thread(cluster.wait_caught_up)
    return {
        "rows": rows,
        "index_seconds": round(seconds, 1),
        "elections": cluster.terms()[1] - first_term,
        "longest_gap_ms": round(1000 * max(later - earlier for earlier, later in pairwise(answered))),
        "peak_resident_mib": {name: peak_resident_bytes(node.pid) // MEBIBYTE for name, node in cluster.nodes.items()},
    }


# --- a transfer ------------------------------------------------------------------------------------------------------


def _transfer(asked: argparse.Namespace) -> dict[str, Any]:
    """Return the figures of a node that joins a large database under load."""
    with _cluster(asked) as cluster:
        return asyncio.run(_fill_and_join(cluster, asked))


async def _fill_and_join(cluster: LocalProcesses, asked: argparse.Namespace) -> dict[str, Any]:
    """Fill the database, add a node under load, and return the figures."""
    answered: list[float] = []
    over = asyncio.Event()

    first_term = cluster.terms()[1]
    async with connect(cluster.url, timeout=TIMEOUT_SECONDS) as db, asyncio.TaskGroup() as tasks:
        await db.call(Execute(CREATE))
        await _fill(db, asked.state_mib)
        filled_term = cluster.terms()[1]
        for _ in range(LOAD_CALLERS):
            tasks.create_task(_insert_until(over, db, answered))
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
            tasks.create_task(_insert_until(over, db, answered[shard], shard))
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
