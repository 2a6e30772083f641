"""Print the number of shards over time while ascending keys are written, and all but the newest are deleted.

Three nodes in this process shard by range. The last shard keeps splitting, and the emptied shards merge.

    python benchmarks/retention.py [--store memory disk] [--seconds 40] [--no-merges]
"""

import argparse
import asyncio
import sys
import tempfile
import time

from aegis_replication import Client, LocalCluster, Sharding
from aegis_replication.cluster import Cluster

VALUE = bytes(1000)
KEPT_KEYS, BATCH_KEYS, KEYS_PER_SECOND = 200, 10, 100
SPLIT_BYTES = 64 * 1024


def key_of(number: int) -> str:
    """Return the key of an event. Keys ascend with the number."""
    return f"events/{number:012}"


async def run(db: Client, store: str, seconds: int) -> None:
    """Write and delete at a fixed rate, print ten rows, and check that exactly the newest keys are left."""
    began, written = time.monotonic(), 0
    for row in range(1, 11):
        while written < row * seconds * KEYS_PER_SECOND / 10:
            await asyncio.gather(*(db.put(key_of(written + offset), VALUE) for offset in range(BATCH_KEYS)))
            written += BATCH_KEYS
            await db.delete_range(start=key_of(0), end=key_of(max(written - KEPT_KEYS, 0)))
            await asyncio.sleep(began + written / KEYS_PER_SECOND - time.monotonic())
        overview = await Cluster(db).shards()
        empty = sum(not shard.keys for shard in overview.shards)
        numbers = (written, len(overview.shards), empty, overview.splits, overview.merges)
        print(f"| {store} | {time.monotonic() - began:.0f} | {' | '.join(map(str, numbers))} |", flush=True)
    if (found := await db.count()) != min(written, KEPT_KEYS):
        sys.exit(f"{found:,} keys are left instead of {KEPT_KEYS:,}")


async def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--store", nargs="+", choices=("memory", "disk"), default=["memory", "disk"])
    parser.add_argument("--seconds", type=int, default=40, help="for each store (40)")
    parser.add_argument("--no-merges", action="store_true", help="turn the adaptive policy off, for comparison")
    options = parser.parse_args()
    sharding = Sharding("range", split_bytes=SPLIT_BYTES, adaptive=False if options.no_merges else None)
    print("| Store | Seconds | Keys written | Shards | Empty shards | Splits | Merges |")
    print("| --- | ---: | ---: | ---: | ---: | ---: | ---: |")
    for store in options.store:
        with tempfile.TemporaryDirectory(prefix="retention-") as path:
            directory = path if store == "disk" else None
            async with LocalCluster(3, directory=directory, store=store, shards=sharding, timeout=60) as cluster:
                await run(cluster.client(), store, options.seconds)


if __name__ == "__main__":
    asyncio.run(main())
