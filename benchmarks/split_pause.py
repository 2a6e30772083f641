"""Measure for how long writes wait while a full shard splits, on three local nodes."""

import argparse
import asyncio
import json
import tempfile
import time
from pathlib import Path

import aegis_replication as aegis
from aegis_replication import Client
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cluster import Cluster
from aegis_replication.shard.catalog import Sharding

KEY_BYTES, VALUE_BYTES, BATCH_KEYS = 12, 100, 2000


async def slowest_write_ms(db: Client, key: bytes, split: "asyncio.Future[object]") -> int:
    """Write `key` again and again until the split is done, and return how long the slowest write took."""
    slowest = 0.0
    while not split.done():
        began = time.monotonic()
        await db.put(key, b"")
        slowest = max(slowest, time.monotonic() - began)
        await asyncio.sleep(0.01)
    return round(1000 * slowest)


async def measure(endpoints: str, mebibytes: int) -> dict[str, int]:
    """Fill the only shard, split it in the middle, and return the longest wait on each side."""
    keys = [b"%0*d" % (KEY_BYTES, number) for number in range(mebibytes * 2**20 // (KEY_BYTES + VALUE_BYTES))]
    async with aegis.connect(f"aegis://{endpoints}", timeout=60.0) as db:
        for first in range(0, len(keys), BATCH_KEYS):
            batch = db.batch()
            for key in keys[first : first + BATCH_KEYS]:
                batch.put(key, bytes(VALUE_BYTES))
            await batch.commit()
        shards = await db.shard_map()
        assert shards is not None, "a cluster without shards"
        ends = min(keys, key=shards.token), max(keys, key=shards.token)
        split = asyncio.ensure_future(Cluster(db).split(2))
        before, behind = await asyncio.gather(*(slowest_write_ms(db, key, split) for key in ends))
        return {
            "shards": len(split.result().shards),
            "keys": await db.count(),
            "before_ms": before,
            "behind_ms": behind,
        }


def main() -> None:
    """Print the figures as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mebibytes", type=int, default=64)
    parser.add_argument("--strategy", choices=("range", "hash"), default="range")
    parser.add_argument("--store", choices=("memory", "disk"), default="memory")
    options = parser.parse_args()
    sharding = Sharding(options.strategy, shard_count=1, split_bytes=0)
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalProcesses(Path(directory), sharding=sharding, store=options.store) as cluster,
    ):
        cluster.start()
        print(json.dumps(asyncio.run(measure(cluster.endpoints, options.mebibytes))))


if __name__ == "__main__":
    main()
