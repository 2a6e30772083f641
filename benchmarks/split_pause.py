"""Measure how long writes wait, and count elections, while a full shard is backed up, split and moved.

Three local nodes hold one shard. Two writers keep writing its first and its last key. The move takes a follower's
replica to a fourth node, so no step needs an election, except for the first one of the new shard, which isn't counted.

    python benchmarks/split_pause.py [--store memory disk] [--mebibytes 16 64] [--plot FILE]
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable
from itertools import product
from pathlib import Path
from random import Random

from helpers.growth_plot import Series, draw

import aegis_replication as aegis
from aegis_replication import Client
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cluster import Cluster
from aegis_replication.shard.catalog import Sharding

KEY_BYTES, BATCH_KEYS = 12, 1000
SHARD = 2
TIMEOUT_SECONDS = 300.0


async def slowest_write_ms(db: Client, key: bytes, operation: asyncio.Future[object]) -> int:
    """Write `key` repeatedly until `operation` is done, and return the duration of the slowest write."""
    slowest = 0.0
    while not operation.done():
        began = time.monotonic()
        await db.put(key, b"")
        slowest = max(slowest, time.monotonic() - began)
        await asyncio.sleep(0.01)
    return round(1000 * slowest)


async def fill(db: Client, mebibytes: int, value_bytes: int) -> tuple[bytes, bytes]:
    """Write `mebibytes` of keys and values, and return the keys with the lowest and the highest token."""
    random = Random(0)
    keys = [b"%0*d" % (KEY_BYTES, number) for number in range(mebibytes * 2**20 // (KEY_BYTES + value_bytes))]
    for first in range(0, len(keys), BATCH_KEYS):
        batch = db.batch()
        for key in keys[first : first + BATCH_KEYS]:
            batch.put(key, random.randbytes(value_bytes))
        await batch.commit()
    token = (await db.shard_map()).token
    return min(keys, key=token), max(keys, key=token)


async def measure(nodes: LocalProcesses, mebibytes: int, value_bytes: int) -> dict[str, list[int]]:
    """Return for each operation the longest write of the first and of the last key, and the number of elections."""

    async def during(work: Awaitable[object]) -> list[int]:
        await asyncio.to_thread(nodes.wait_caught_up, timeout=TIMEOUT_SECONDS)
        before, operation = nodes.terms(), asyncio.ensure_future(work)
        pauses = await asyncio.gather(*(slowest_write_ms(db, key, operation) for key in ends))
        operation.result()
        after = nodes.terms()
        return [*pauses, sum(after[group] - term for group, term in before.items())]

    async with aegis.connect(nodes.url, timeout=TIMEOUT_SECONDS) as db:
        cluster, ends = Cluster(db), await fill(db, mebibytes, value_bytes)
        count = await db.count()
        results = {"backup": await during(db.backup(nodes.directory / "backup"))}
        results["split"] = await during(cluster.split(SHARD, timeout=TIMEOUT_SECONDS))
        nodes.add("n4").start()
        overview = await asyncio.to_thread(nodes.wait_at_rest, timeout=TIMEOUT_SECONDS)
        follower = next(row.voters[-1] for row in overview.shards if row.id == SHARD)
        results["move"] = await during(cluster.move(SHARD, follower, "n4", timeout=TIMEOUT_SECONDS))
        if (found := await db.count()) != count:
            sys.exit(f"{found:,} of {count:,} keys are left")
        return results


def main() -> None:
    """Print a Markdown table, and plot the pause of the split."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mebibytes", nargs="+", type=int, default=[16, 64], help="sizes of the shard (16 64)")
    parser.add_argument("--store", nargs="+", choices=("memory", "disk"), default=["memory", "disk"])
    parser.add_argument("--strategy", choices=("range", "hash"), default="range")
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the pause of the split as SVG")
    options = parser.parse_args()
    sharding = Sharding(options.strategy, shard_count=1, split_bytes=0, auto_rebalance=False)
    series: Series = defaultdict(list)
    print("| Store | MiB | Operation | Longest write of the first key, ms | Of the last key, ms | Elections |")
    print("| --- | ---: | --- | ---: | ---: | ---: |")
    for store, mebibytes in product(options.store, sorted(options.mebibytes)):
        with (
            tempfile.TemporaryDirectory(prefix="split-pause-") as directory,
            LocalProcesses(Path(directory), sharding=sharding, store=store) as nodes,
        ):
            nodes.start()
            nodes.wait_at_rest()
            results = asyncio.run(measure(nodes, mebibytes, options.value_bytes))
        for operation, numbers in results.items():
            print(f"| {store} | {mebibytes} | {operation} | {' | '.join(map(str, numbers))} |", flush=True)
        for half, pause_ms in zip(("kept", "new"), results["split"]):
            series[f"{store} store, {half} half"].append((mebibytes, max(pause_ms, 1)))
    if options.plot:
        options.plot.write_text(draw("Longest write during a split", "size of the shard, MiB", "ms", series))


if __name__ == "__main__":
    main()
