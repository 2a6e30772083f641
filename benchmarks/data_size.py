"""Measure memory, restart time, write rate and elections against the number of keys, on three local nodes."""

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any

from growth_plot import draw

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.storage.base import StoreKind

KEY_BYTES, VALUE_BYTES, BATCH_KEYS = 16, 256, 200
LOADERS, WRITERS = 4, 256
PATIENCE_SECONDS = 600.0
PLOTS = {
    "peak_memory_mib": ("Peak memory of a node", "MiB"),
    "restart_ms": ("From kill -9 of all nodes to the first read", "ms"),
    "puts_per_second": ("Single puts of new keys from one program", "puts a second"),
    "loaded_per_second": (f"Loading in batches of {BATCH_KEYS}", "keys a second"),
}


async def rate(
    cluster: LocalProcesses, tasks: int, calls: int, call: Callable[[], Awaitable[Any]]
) -> tuple[float, int]:
    """Make `calls` calls from `tasks` tasks. Return the calls a second, and the most memory that a node had."""
    left, began, peak = iter(range(calls)), time.monotonic(), 0

    async def work() -> float:
        for _ in left:
            await call()
        return time.monotonic()

    working = asyncio.gather(*(work() for _ in range(tasks)))
    while not working.done():
        await asyncio.wait([working], timeout=0.5)
        peak = max(peak, *(node.resident_bytes() for node in cluster.nodes.values()))
    return calls / (max(working.result()) - began), peak


async def grow(cluster: LocalProcesses, keys: int, puts: int, random: Random) -> dict[str, Any]:
    """Fill the cluster up to about `keys` keys, the last `puts` of them one by one."""
    async with aegis.connect(cluster.url, timeout=PATIENCE_SECONDS) as db:

        def put(target: Any = db) -> Any:
            return target.put(random.randbytes(KEY_BYTES), random.randbytes(VALUE_BYTES))

        async def put_batch() -> None:
            batch = db.batch()
            for _ in range(BATCH_KEYS):
                put(batch)
            await batch.commit()

        batches = max((keys - puts - await db.count()) // BATCH_KEYS, 1)
        batch_rate, batch_peak = await rate(cluster, LOADERS, batches, put_batch)
        put_rate, put_peak = await rate(cluster, WRITERS, puts, put)
        return {
            "keys": await db.count(),
            "loaded_per_second": round(batch_rate * BATCH_KEYS),
            "puts_per_second": round(put_rate),
            "peak_memory_mib": max(batch_peak, put_peak) >> 20,
        }


async def restart_ms(cluster: LocalProcesses, keys: int) -> int:
    """Kill and start all nodes, and return the time until a linearizable read finds all `keys`."""
    cluster.kill_all()
    began = time.monotonic()
    cluster.start()
    cluster.wait_leader(timeout=PATIENCE_SECONDS)
    async with aegis.connect(cluster.url, timeout=PATIENCE_SECONDS) as db:
        if (found := await db.count()) != keys:
            sys.exit(f"{found:,} of {keys:,} keys are left after the restart")
        return round(1000 * (time.monotonic() - began))


def measure(store: StoreKind, sizes: list[int], puts: int, data: Path | None) -> Iterator[dict[str, Any]]:
    """Grow one cluster through `sizes`, and yield the results at each."""
    random = Random(0)
    with tempfile.TemporaryDirectory(dir=data) as directory, LocalProcesses(Path(directory), store=store) as cluster:
        cluster.start()
        for keys in sorted(sizes):
            print(f"{store}: growing to {keys:,} keys", file=sys.stderr)
            cluster.wait_leader()
            cluster.wait_caught_up(timeout=PATIENCE_SECONDS)
            terms = sum(cluster.terms().values())
            row = {"store": store, **asyncio.run(grow(cluster, keys, puts, random))}
            row["elections"] = sum(cluster.terms().values()) - terms
            row["restart_ms"] = asyncio.run(restart_ms(cluster, row["keys"]))
            print(json.dumps(row), flush=True)
            yield row


def main() -> None:
    """Print one JSON line for each store and size, and draw the plots."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--disk", type=int, nargs="*", default=[300_000, 10**6, 3 * 10**6, 10**7], metavar="KEYS")
    parser.add_argument("--memory", type=int, nargs="*", default=[300_000, 10**6], metavar="KEYS")
    parser.add_argument("--puts", type=int, default=100_000, help="single puts that are timed at each size")
    parser.add_argument("--data", type=Path, help="where the nodes' directories are created")
    parser.add_argument("--plots", type=Path, help="the directory for the SVG files")
    options = parser.parse_args()
    asked: dict[StoreKind, list[int]] = {"memory": options.memory, "disk": options.disk}
    results = {
        store: list(measure(store, sizes, options.puts, options.data)) for store, sizes in asked.items() if sizes
    }
    if options.plots and results:
        options.plots.mkdir(parents=True, exist_ok=True)
        for name, (title, unit) in PLOTS.items():
            series = {
                f"{store} store": [(row["keys"], max(row[name], 1)) for row in rows] for store, rows in results.items()
            }
            (options.plots / f"store-{name.replace('_', '-')}.svg").write_text(draw(title, "keys", unit, series))


if __name__ == "__main__":
    main()
