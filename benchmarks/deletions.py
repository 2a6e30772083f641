"""Measure read times and the size of the directory before and after many deletions on the disk store.

Each run opens one embedded node, writes `--keys` keys under `jobs/`, and deletes them in batches of single keys or with
one `delete_range`. In the first case, the middle 100 jobs remain, so both ends of the queue lie behind deleted keys.
The other range, `news/`, has 10 keys and follows `jobs/`. Times are the CPU time of the event loop, which the client
and the node share: the median of 21 reads, except in the column for the first read. Prints Markdown tables.

With `--memory`, it instead measures the peak memory of each kind of range deletion, at `--keys` and at ten times as
many. Each run has its own process. The first figure is what Python allocates during the deletion, including up to
72 MiB for a history. The second is the peak resident size of the process, including the load and RocksDB's buffers.

    python benchmarks/deletions.py
    python benchmarks/deletions.py --keys 100000 --ways ascending descending random range
    python benchmarks/deletions.py --memory --keys 4000 --value-bytes 16384
"""

import argparse
import asyncio
import logging
import multiprocessing
import resource
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

import aegis_replication as aegis
from aegis_replication.state_machine.txn import ALWAYS, Remove, Txn

MIB = 1024 * 1024
BATCH_KEYS, KEPT_JOBS, READS = 1000, 100, 21
TIMEOUT_SECONDS = 600.0
SETTLED_SECONDS = 6.0  # without a change of the size
WAYS = ("ascending", "descending", "random", "range")
KINDS = ("plain", "history", "batch", "transaction", "two-shards", "etcd-txn", "lease")
QUERIES: dict[str, Callable[[Any], Awaitable[object]]] = {
    "other range, forward": lambda db: db.list(prefix="news/"),
    "other range, reverse": lambda db: db.list(prefix="news/", reverse=True),
    "other range, count": lambda db: db.count(prefix="news/"),
    "head, forward": lambda db: db.list(prefix="jobs/", limit=1),
    "head, reverse": lambda db: db.list(prefix="jobs/", limit=1, reverse=True),
}


def size_mib(directory: Path) -> float:
    """Return the size of the files below `directory`."""
    total = 0
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):  # the node deletes files meanwhile
            total += path.stat().st_size
    return total / MIB


def sizes_mib(directory: Path) -> tuple[float, float]:
    """Return the size of the store, and that of the whole directory."""
    return size_mib(directory / "store"), size_mib(directory)


async def settle(directory: Path) -> float:
    """Wait until the size of the store stays the same, and return the seconds until its last change."""
    began = changed = time.monotonic()
    size = round(size_mib(directory / "store"))
    while time.monotonic() < changed + SETTLED_SECONDS:
        await asyncio.sleep(0.2)
        if size != (size := round(size_mib(directory / "store"))):
            changed = time.monotonic()
    return changed - began


async def read_times(db: Any, reads: int = READS) -> list[float]:
    """Return the median milliseconds of each query."""
    medians = []
    for query in QUERIES.values():
        times = []
        for _ in range(reads):
            began = time.thread_time()
            await query(db)
            times.append((time.thread_time() - began) * 1000)
        medians.append(median(times))
    return medians


async def load(db: Any, keys: int, value_bytes: int, lease: Any = None) -> None:
    """Write both ranges, with values that can't be compressed."""
    random = Random(0)
    for number in range(10):
        await db.put(f"news/{number}", "x")
    step = max(1, min(BATCH_KEYS, MIB // 2 // value_bytes))
    for first in range(0, keys, step):
        batch = db.batch()
        for number in range(first, min(first + step, keys)):
            batch.put(f"jobs/{number:09}", random.randbytes(value_bytes), lease=lease)
        await batch.commit()


async def delete(db: Any, keys: int, way: str) -> None:
    """Delete the jobs."""
    if way == "range":
        await db.delete_range(prefix="jobs/")
        return
    numbers = [number for number in range(keys) if not 0 <= number - keys // 2 < KEPT_JOBS]
    if way == "descending":
        numbers.reverse()
    elif way == "random":
        Random(0).shuffle(numbers)
    for at in range(0, len(numbers), BATCH_KEYS):
        batch = db.batch()
        for number in numbers[at : at + BATCH_KEYS]:
            batch.delete(f"jobs/{number:09}")
        await batch.commit()


async def run(directory: Path, way: str, keys: int, value_bytes: int) -> tuple[list[str], str]:
    """Return the table rows with the read times of one run, and the row with its sizes."""
    async with aegis.open(directory, store="disk", timeout=TIMEOUT_SECONDS) as db:
        await load(db, keys, value_bytes)
    async with aegis.open(directory, timeout=TIMEOUT_SECONDS) as db:  # closing has flushed all rows to files
        await settle(directory)
        times, sizes = [await read_times(db)], [sizes_mib(directory)]

        async def watch() -> None:
            while True:
                sizes.append(await asyncio.to_thread(sizes_mib, directory))
                await asyncio.sleep(0.1)

        watching, began = asyncio.create_task(watch()), time.monotonic()
        await delete(db, keys, way)
        deleting_seconds = time.monotonic() - began
        times += [await read_times(db, 1), await read_times(db)]
        settling_seconds = await settle(directory)
        watching.cancel()
        times.append(await read_times(db))
        stages = zip(sizes[0], map(max, zip(*sizes, strict=True)), sizes_mib(directory), strict=True)
    async with aegis.open(directory, timeout=TIMEOUT_SECONDS) as db:
        times.append(await read_times(db))
    rows = [
        f"| {way} | {name} | " + " | ".join(f"{each:.2f}" for each in row) + " |"
        for name, *row in zip(QUERIES, *times, strict=True)
    ]
    cells = " | ".join(" / ".join(f"{size:.0f}" for size in stage) for stage in stages)
    return rows, f"| {way} | {deleting_seconds:.1f} | {cells} | {settling_seconds:.1f} |"


async def traced_deletion(directory: str, kind: str, keys: int, value_bytes: int) -> int:
    """Load and delete the jobs, and return the peak bytes that Python allocates for the deletion."""
    shards = 2 if kind == "two-shards" else None
    async with aegis.open(directory, store="disk", shards=shards, timeout=TIMEOUT_SECONDS) as db:
        async with AsyncExitStack() as leases:
            lease = await leases.enter_async_context(db.lease(TIMEOUT_SECONDS)) if kind == "lease" else None
            await load(db, keys, value_bytes, lease)
            if kind in ("history", "etcd-txn"):
                await db.put("news/0", "x", ttl=TIMEOUT_SECONDS)  # starts the history
            tracemalloc.start()
        if kind in ("plain", "history"):
            await db.delete_range(prefix="jobs/")
        elif kind in ("batch", "two-shards"):
            await db.batch().delete_prefix("jobs/").increment("rounds").commit()
        elif kind == "transaction":
            await db.transact(lambda tx: tx.delete_range(prefix="jobs/"))
        elif kind == "etcd-txn":  # as the gateway sends it
            await db._dispatcher.write(Txn((Remove(ALWAYS, b"jobs/", b"jobs0"),)), None, None)
        if left := await db.count(prefix="jobs/"):
            raise RuntimeError(f"{left:,} keys are left")
        return tracemalloc.get_traced_memory()[1]


def peak_memory(kind: str, keys: int, value_bytes: int) -> str:
    """Return the table cell with the peak memory of one run, which must be the only one in its process."""
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory(prefix="aegis-deletions-") as directory:
        allocated = asyncio.run(traced_deletion(directory, kind, keys, value_bytes))
    resident = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return f"{allocated / MIB:.0f} / {resident / MIB:.0f}"


def print_memory(kinds: Iterable[str], keys: int, value_bytes: int) -> None:
    """Print the table of peak memory."""
    print(f"Values of {value_bytes:,} bytes; peak MiB, allocated by Python / resident\n")
    print(f"| Deletion | {keys:,} keys | {10 * keys:,} keys |\n| --- | ---: | ---: |")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), max_tasks_per_child=1) as pool:
        for kind in kinds:
            cells = [pool.submit(peak_memory, kind, count, value_bytes).result() for count in (keys, 10 * keys)]
            print(f"| {kind} | {' | '.join(cells)} |", flush=True)


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description="Measure the disk store before and after many deletions.")
    parser.add_argument("--keys", type=int, default=1_000_000, help="keys to delete in each run (1000000)")
    parser.add_argument("--value-bytes", type=int, default=100, help="the size of each value (100)")
    parser.add_argument("--ways", nargs="+", choices=WAYS, default=["ascending", "range"], help="one run for each")
    parser.add_argument("--memory", nargs="*", choices=KINDS, help="measure the memory of these deletions, or of all")
    options = parser.parse_args()
    if options.keys < 2 * KEPT_JOBS or options.value_bytes < 1:
        parser.error(f"give at least {2 * KEPT_JOBS} keys and 1 byte")
    if options.memory is not None:
        print_memory(options.memory or KINDS, options.keys, options.value_bytes)
        return
    logging.disable(logging.WARNING)
    print(f"{options.keys:,} keys with values of {options.value_bytes:,} bytes; read times in ms\n")
    print("| Deletion | Read | Before | First read after | Right after | When idle | After a restart |")
    print("| --- | --- | ---: | ---: | ---: | ---: | ---: |")
    size_rows = []
    for way in options.ways:
        with tempfile.TemporaryDirectory(prefix="aegis-deletions-") as directory:
            rows, size_row = asyncio.run(run(Path(directory), way, options.keys, options.value_bytes))
        print(*rows, sep="\n", flush=True)
        size_rows.append(size_row)
    print("\n| Deletion | Seconds | Store before / peak / after, MiB | Directory, MiB | Seconds until settled |")
    print("| --- | ---: | ---: | ---: | ---: |", *size_rows, sep="\n")


if __name__ == "__main__":
    main()
