"""Compare the longest write while shards are enabled with the longest write during a failover from a hung leader.

Three local nodes without shards are loaded once for each size, and each round starts from a copy of their directories.
A round stops the leader with SIGSTOP a few times, and then calls `enable_shards(4)`, which includes the splits.
Meanwhile, one writer for each future shard keeps writing a key. The ratio is that of the medians.

    python benchmarks/enable_pause.py [--store disk memory] [--keys 100000 3000000] [--rounds 3]
"""

import argparse
import asyncio
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable
from itertools import count, product
from pathlib import Path
from statistics import median

from split_pause import TIMEOUT_SECONDS, slowest_write_ms

import aegis_replication as aegis
from aegis_replication import Client
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cluster import Cluster
from aegis_replication.shard.map import token_of

SHARDS, FAILOVERS = 4, 3
KEY_BYTES, BATCH_KEYS, LOADERS = 8, 2000, 3
MARGIN_SECONDS = 0.5  # of writes before and after each operation
PROGRESS_KEYS = 500_000


def say(text: str) -> None:
    """Report progress."""
    print(f"{time.strftime('%X')} {text}", file=sys.stderr)


def key_of_each_shard() -> list[bytes]:
    """Return one key for each of the shards that the cluster will have."""
    keys = (b"w%d" % number for number in count())
    return [next(key for key in keys if token_of("hash", key)[0] * SHARDS // 256 == part) for part in range(SHARDS)]


async def load(nodes: LocalProcesses, keys: int, value_bytes: int) -> None:
    """Write `keys` keys in ascending batches."""

    async def put_batches() -> None:
        for first in firsts:
            batch = db.batch()
            for number in range(first, min(first + BATCH_KEYS, keys)):
                batch.put(b"%0*d" % (KEY_BYTES, number), value)
            await batch.commit()
            if first and first % PROGRESS_KEYS == 0:
                say(f"loaded {first:,} keys")

    firsts, value = iter(range(0, keys, BATCH_KEYS)), os.urandom(value_bytes)
    async with aegis.connect(nodes.url, timeout=TIMEOUT_SECONDS) as db:
        await asyncio.gather(*(put_batches() for _ in range(LOADERS)))


async def longest_write_ms(db: Client, work: Awaitable[object]) -> int:
    """Return the duration of the longest write to any shard during `work`."""

    async def with_margins() -> None:
        await asyncio.sleep(MARGIN_SECONDS)
        await work
        await asyncio.sleep(MARGIN_SECONDS)

    operation = asyncio.ensure_future(with_margins())
    pauses = await asyncio.gather(*(slowest_write_ms(db, key, operation) for key in key_of_each_shard()))
    operation.result()
    return max(pauses)


async def failover_ms(db: Client, nodes: LocalProcesses) -> int:
    """Return the longest write while the leader hangs, and resume that node afterwards."""

    async def hang() -> None:
        os.kill(pid, signal.SIGSTOP)
        await db.get(b"w")

    pid = nodes.nodes[nodes.wait_leader()].pid
    pause = await longest_write_ms(db, hang())
    os.kill(pid, signal.SIGCONT)
    await asyncio.to_thread(nodes.wait_caught_up, timeout=TIMEOUT_SECONDS)
    return pause


async def run_round(nodes: LocalProcesses, keys: int) -> tuple[list[int], int]:
    """Return the longest write of each failover, and that of enabling shards."""
    async with aegis.connect(nodes.url, timeout=TIMEOUT_SECONDS) as db:
        failovers = [await failover_ms(db, nodes) for _ in range(FAILOVERS)]
        say(f"failovers: {failovers} ms")
        began = time.monotonic()
        pause = await longest_write_ms(db, Cluster(db).enable_shards(SHARDS))
        say(f"enabling shards: {pause} ms; done after {time.monotonic() - began - 2 * MARGIN_SECONDS:.1f} s")
        if (found := await db.count() - SHARDS) != keys:
            sys.exit(f"{found:,} of {keys:,} keys are left")
        return failovers, pause


def start(nodes: LocalProcesses) -> None:
    """Start the nodes, and wait until they have applied their logs."""
    nodes.start()
    nodes.wait_leader(timeout=TIMEOUT_SECONDS)
    nodes.wait_caught_up(timeout=TIMEOUT_SECONDS)


def measure(nodes: LocalProcesses, keys: int, options: argparse.Namespace) -> tuple[list[int], list[int]]:
    """Load the nodes, and return the longest writes of all failovers and of all rounds' changes."""
    start(nodes)
    asyncio.run(load(nodes, keys, options.value_bytes))
    nodes.wait_caught_up(timeout=TIMEOUT_SECONDS)
    say(f"loaded {keys:,} keys")
    loaded = nodes.directory.with_name("loaded")
    if options.rounds > 1:
        nodes.stop()
        nodes.directory.rename(loaded)
    failovers, pauses = [], []
    for _ in range(options.rounds):
        if options.rounds > 1:
            nodes.kill_all()
            shutil.rmtree(nodes.directory, ignore_errors=True)
            shutil.copytree(loaded, nodes.directory)
            os.sync()
            start(nodes)
        round_failovers, pause = asyncio.run(run_round(nodes, keys))
        failovers += round_failovers
        pauses.append(pause)
    return failovers, pauses


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--store", nargs="+", choices=("memory", "disk"), default=["disk"])
    parser.add_argument("--keys", nargs="+", type=int, default=[100_000], help="sizes of the cluster (100000)")
    parser.add_argument("--value-bytes", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=3, help="with 1, the loaded nodes aren't restarted (3)")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    print("| Store | Keys | Enabling shards: median, ms | Worst, ms | Failover: median, ms | Worst, ms | Ratio |")
    print("| --- |" + " ---: |" * 6)
    for store, keys in product(options.store, sorted(options.keys)):
        with (
            tempfile.TemporaryDirectory(prefix="enable-pause-") as directory,
            LocalProcesses(Path(directory) / "nodes", store=store) as nodes,
        ):
            failovers, pauses = measure(nodes, keys, options)
        numbers = (keys, median(pauses), max(pauses), median(failovers), max(failovers))
        cells = " | ".join(f"{number:,.0f}" for number in numbers)
        print(f"| {store} | {cells} | {median(pauses) / median(failovers):.2f} |", flush=True)


if __name__ == "__main__":
    main()
