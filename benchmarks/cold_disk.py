"""Measure the disk store with a cold page cache: gets that miss the cache, and the restart after kill -9.

Gets: one node holds 16-byte keys and 256-byte values, loaded in ascending order. Once its compactions have ended,
256 tasks read random keys. One more reads a cached key, whose latency shows how long the event loop is blocked.

Restart: three nodes are loaded in batches of 200 random keys, and killed. Each round starts them, and waits for the
first read.

The data stays in DIRECTORY, and a later run only loads what is missing. Each round runs on a copy, whose files are
evicted from the page cache, which needs Linux. With several `--source` trees, the nodes run from each one in turns.
The first one loads the data, so it must be the oldest.

    python benchmarks/cold_disk.py DIRECTORY --source ../released/src src
"""

import argparse
import asyncio
import os
import shutil
import socket
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from statistics import median, quantiles

import xxhash
from data_size import CALLERS, KEY_BYTES, TIMEOUT_SECONDS, VALUE_BYTES, AegisCluster, wait_until_idle

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports

ASCENDING_BATCH_KEYS, RANDOM_BATCH_KEYS = 2000, 200
LOADERS = 4
PROGRESS_KEYS = 100_000
WARM_UP_SECONDS = 0.5  # of gets, in which the node reads its indexes and filters


def random_key(number: int) -> bytes:
    """Return the key with this number. Keys are in no order."""
    return xxhash.xxh3_128_digest(number.to_bytes(8))


def ascending_key(number: int) -> bytes:
    """Return the key with this number. Keys ascend with their numbers."""
    return number.to_bytes(KEY_BYTES)


def ports_of(directory: Path) -> list[int]:
    """Return the ports of a cluster. They never change, because the nodes remember each other's addresses."""
    file = directory / "ports"
    if not file.exists():
        directory.mkdir(parents=True, exist_ok=True)
        file.write_text(" ".join(map(str, free_ports(6))))
    ports = list(map(int, file.read_text().split()))
    for port in ports:
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError as error:
            sys.exit(f"{file}: port {port} is in use ({error}): try again later, or delete the directory")
    return ports


@contextmanager
def running(directory: Path, count: int, source: Path) -> Iterator[LocalProcesses]:
    """Start nodes from the tree `source`, and kill them at the end of the block."""
    environment = {"PYTHONPATH": str(source.resolve())}
    nodes = LocalProcesses(directory, count=count, ports=ports_of(directory), store="disk", environment=environment)
    try:
        nodes.start()
        yield nodes
    finally:
        nodes.kill_all()


def evict(directory: Path) -> None:
    """Remove all files below `directory` from the page cache."""
    for path in filter(Path.is_file, directory.rglob("*")):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


async def load(url: str, keys: int, key_of: Callable[[int], bytes], batch_keys: int) -> None:
    """Write the keys that the cluster lacks. An interrupted load is repeated from a few batches before its end."""

    async def work() -> None:
        for first in firsts:
            numbers = range(first, min(first + batch_keys, keys))
            await AegisCluster.put_all(db, [(key_of(number), os.urandom(VALUE_BYTES)) for number in numbers])
            if not first % PROGRESS_KEYS:
                print(f"loaded {first:,} of {keys:,} keys", file=sys.stderr)

    async with aegis.connect(url, timeout=TIMEOUT_SECONDS) as db:
        firsts = iter(range(max(await db.count() - LOADERS * batch_keys, 0), keys, batch_keys))
        await asyncio.gather(*(work() for _ in range(LOADERS)))


def prepare(directory: Path, count: int, keys: int, source: Path) -> None:
    """Load `keys` keys into `count` nodes, unless an earlier run has done so. A single node also compacts them."""
    if not (directory / "loaded").exists():
        order = (ascending_key, ASCENDING_BATCH_KEYS) if count == 1 else (random_key, RANDOM_BATCH_KEYS)
        with running(directory, count, source) as nodes:
            nodes.wait_leader(timeout=TIMEOUT_SECONDS)
            asyncio.run(load(nodes.url, keys, *order))
            if count == 1:
                wait_until_idle([nodes.nodes["n1"].pid])
        (directory / "loaded").touch()


@contextmanager
def copy_of(directory: Path) -> Iterator[Path]:
    """Yield a temporary copy of stopped nodes. RocksDB's table files never change, so they are linked."""

    def copy(source: str, target: str) -> None:
        (os.link if source.endswith(".sst") else shutil.copy2)(source, target)

    with tempfile.TemporaryDirectory(prefix="round-", dir=directory.parent) as parent:
        yield shutil.copytree(directory, Path(parent, directory.name), copy_function=copy)


async def measure_gets(url: str, keys: int, seconds: float) -> dict[str, float]:
    """Return the rate of concurrent gets of random keys, and the latency of a cached key meanwhile."""

    async def get(number: int) -> None:
        if await db.get(ascending_key(number)) is None:
            sys.exit(f"key {number} is lost")

    async def repeat(choose: Callable[[], int]) -> list[float]:
        latencies = []
        while (began := time.monotonic()) < start + seconds:
            await get(choose())
            if began >= start:
                latencies.append(time.monotonic() - began)
        return latencies

    random = Random()  # unseeded, so that no round profits from what an earlier one left in the disk's own cache
    async with aegis.connect(url, timeout=TIMEOUT_SECONDS) as db:
        await get(0)
        start = time.monotonic() + WARM_UP_SECONDS
        tasks = (repeat(lambda: random.randrange(keys)) for _ in range(CALLERS))
        cached, *cold = await asyncio.gather(repeat(lambda: 0), *tasks)
    return {
        f"{CALLERS} concurrent gets at {keys:,} keys, per second": sum(map(len, cold)) / seconds,
        "get of a cached key meanwhile, median, ms": 1000 * median(cached),
        "get of a cached key meanwhile, 99th percentile, ms": 1000 * quantiles(cached, n=100, method="inclusive")[-1],
    }


async def read_last_key(url: str, keys: int) -> None:
    """Read the key that was loaded last."""
    async with aegis.connect(url, timeout=TIMEOUT_SECONDS) as db:
        if await db.get(random_key(keys - 1)) is None:
            sys.exit("the last acknowledged write is lost")


def measure_restart(directory: Path, keys: int, source: Path) -> dict[str, float]:
    """Return the time from the start of three killed nodes to the first read."""
    evict(directory)
    began = time.monotonic()
    with running(directory, 3, source) as nodes:
        nodes.wait_leader(timeout=TIMEOUT_SECONDS)
        asyncio.run(read_last_key(nodes.url, keys))
        return {f"from kill -9 to the first read at {keys:,} keys, ms": 1000 * (time.monotonic() - began)}


def measure(source: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the results of one round."""
    results: dict[str, float] = {}
    for keys in options.gets:
        with copy_of(options.directory / f"gets-{keys}") as directory, running(directory, 1, source) as node:
            node.wait_leader(timeout=TIMEOUT_SECONDS)
            node.wait_caught_up(timeout=TIMEOUT_SECONDS)
            evict(directory)
            results |= asyncio.run(measure_gets(node.url, keys, options.seconds))
    for keys in options.restart:
        with copy_of(options.directory / f"restart-{keys}") as directory:
            results |= measure_restart(directory, keys, source)
    return results


def main() -> None:
    """Measure, and print a Markdown table of the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, help="where the nodes' data is kept; 6 GB at the default sizes")
    parser.add_argument("--source", type=Path, nargs="+", default=[Path(aegis.__file__).parents[1]], metavar="SRC")
    for name, sizes in ("--gets", [10**7]), ("--restart", [300_000, 3 * 10**6]):
        parser.add_argument(name, type=int, nargs="*", default=sizes, metavar="KEYS", help="default: %(default)s")
    parser.add_argument("--seconds", type=float, default=2, help="duration of each round of gets (2)")
    parser.add_argument("--rounds", type=int, default=3, help="default: %(default)s")
    options = parser.parse_args()
    for keys in options.gets:
        prepare(options.directory / f"gets-{keys}", 1, keys, options.source[0])
    for keys in options.restart:
        prepare(options.directory / f"restart-{keys}", 3, keys, options.source[0])
    table: defaultdict[str, defaultdict[Path, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(options.rounds):
        for source in options.source:
            for title, value in measure(source, options).items():
                table[title][source].append(value)
                print(f"{source}: {title}: {value:,.1f}", file=sys.stderr)
    print("| |", " | ".join(map(str, options.source)), "|")
    print("| --- |" + " ---: |" * len(options.source))
    for title, by_source in table.items():
        print(f"| {title} |", " | ".join(f"{median(values):,.1f}" for values in by_source.values()), "|")


if __name__ == "__main__":
    main()
