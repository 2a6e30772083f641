"""Measure memory, restart time, request rates and elections against the number of keys: both stores, and etcd.

Three local nodes are loaded in batches with random 16-byte keys and 256-byte values. At each size, one Python program
makes single puts of new keys and then gets of random loaded keys, and all nodes are killed and restarted. The gets fill
the disk store's cache, which counts in the peak memory. Prints Markdown tables of the medians. The puts begin when the
disk store has finished the compactions that the load has caused.

Finally, the largest disk cluster takes puts for `--sustained` seconds at a time, which includes compaction. It takes
turns with a new cluster of the smallest size, and is stopped meanwhile, so its compactions run only in its own turns.

With `--sorted-load`, each step of the load writes its random keys in ascending order, as a bulk import would. That
needs less compaction, and so less time. The single puts are always in random order.

    python benchmarks/data_size.py --plots DIRECTORY --json results.json
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, closing, contextmanager
from importlib.util import find_spec
from math import ceil, inf
from pathlib import Path
from random import Random
from statistics import mean, median
from typing import Any

from helpers.growth_plot import draw
from helpers.peers import Etcd
from helpers.usage import cpu_seconds, peak_resident_bytes

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.storage.base import StoreKind

KEY_BYTES, VALUE_BYTES, BATCH_KEYS = 16, 256, 500
LOADERS, CALLERS, ROUNDS = 4, 256, 3
SAMPLE_STEP = 10  # the gets choose from one in this many of the loaded keys
TIMEOUT_SECONDS = 600.0
PROGRESS_SECONDS = 10.0
REFERENCE_SECONDS = 8.0  # of puts on a cluster of the smallest size, which must stay small
DISCARD_SECONDS = 3.0  # for the disk to discard the files of the previous cluster, which can stall it
IDLE_CPU_SHARE, IDLE_WAIT_SECONDS = 0.3, 60  # of one core, for all nodes; the longest wait for that
METRICS = {
    "peak_memory_mib": ("Peak memory of a node", "MiB"),
    "restart_ms": ("From kill -9 of all nodes to the first read", "ms"),
    "puts_per_second": ("Single puts from one program", "puts/s"),
    "gets_per_second": ("Single gets from one program", "gets/s"),
    "loaded_per_second": (f"Loading in batches of {BATCH_KEYS}", "keys/s"),
}

Row = dict[str, int]


class AegisCluster:
    """Three nodes with one of the stores."""

    def __init__(self, directory: Path, store: StoreKind) -> None:
        self._nodes = LocalProcesses(directory, store=store)
        self.close = self._nodes.kill_all

    def start(self) -> None:
        """Start the nodes, and wait for a leader."""
        self._nodes.start()
        self._nodes.wait_leader(timeout=TIMEOUT_SECONDS)

    def settle(self) -> None:
        """Wait until all nodes have applied their logs."""
        self._nodes.wait_caught_up(timeout=TIMEOUT_SECONDS)

    def term(self) -> int:
        """Return the Raft term."""
        return sum(self._nodes.terms().values())

    def pids(self) -> list[int]:
        """Return the process ids of the nodes."""
        return [node.pid for node in self._nodes.nodes.values()]

    def connect(self) -> AbstractAsyncContextManager[Any]:
        """Return a client."""
        return aegis.connect(self._nodes.url, timeout=TIMEOUT_SECONDS)

    @staticmethod
    async def put_all(db: Any, items: list[tuple[bytes, bytes]]) -> None:
        """Write `items` as one batch."""
        batch = db.batch()
        for key, value in items:
            batch.put(key, value)
        await batch.commit()


class EtcdCluster:
    """Three etcd nodes, with the methods of AegisCluster."""

    def __init__(self, directory: Path) -> None:
        self._nodes = Etcd(directory)
        self.start, self.close = self._nodes.start, self._nodes.kill

    def settle(self) -> None:
        self._nodes.host_and_port()

    def term(self) -> int:
        return self._nodes.raft_position()[0]

    def pids(self) -> list[int]:
        return self._nodes.pids

    def connect(self) -> AbstractAsyncContextManager[Any]:
        import aetcd

        return aetcd.Client(*self._nodes.host_and_port(), options={"grpc.enable_http_proxy": 0})

    @staticmethod
    async def put_all(db: Any, items: list[tuple[bytes, bytes]]) -> None:
        await db.transaction([], [db.transactions.put(key, value) for key, value in items], [])


class Growth:
    """The growth of one cluster through several sizes."""

    def __init__(self, name: str, cluster: AegisCluster | EtcdCluster, options: argparse.Namespace) -> None:
        self.name, self.cluster, self._options = name, cluster, options
        self.keys = 0  # acknowledged so far
        self._random = Random(0)
        self._last_item = (b"", b"")
        self._sample: list[bytes] = []

    def measure_at(self, keys: int, deadline: float, rounds: int) -> Row:
        """Load up to `keys` keys or until `deadline`, and return the results at the size reached."""
        cluster, term = self.cluster, self.cluster.term()
        row = {"loaded_per_second": round(asyncio.run(self._load(keys, deadline))), "keys": self.keys}
        if self.name == "disk":
            wait_until_idle(cluster.pids())
        elections, peak_bytes, put_rates, get_rates, restarts = 0, 0, [], [], []
        for _ in range(rounds):
            cluster.settle()
            put_rates.append(asyncio.run(self._put(self._options.seconds)))
            get_rates.append(asyncio.run(self._get(self._options.seconds)))
            elections += cluster.term() - term
            peak_bytes = max(peak_bytes, *map(peak_resident_bytes, cluster.pids()))
            restarts.append(self._restart())
            cluster.settle()
            term = cluster.term()
        return row | {
            "peak_memory_mib": peak_bytes >> 20,
            "restart_ms": round(1000 * median(restarts)),
            "puts_per_second": round(median(put_rates)),
            "gets_per_second": round(median(get_rates)),
            "elections": elections,
        }

    def sustain(self, smallest: int) -> Row:
        """Return the rates of sustained puts on this cluster and on new ones of `smallest` keys, measured in turns."""
        rates, references, elections = [], [], 0
        for _ in range(ROUNDS):
            term = self.cluster.term()
            rates.append(asyncio.run(self._put(self._options.sustained)))
            elections += self.cluster.term() - term
            self._signal(signal.SIGSTOP)
            with new_growth(self.name, self._options) as small:
                asyncio.run(small._load(smallest, deadline=inf))
                references.append(asyncio.run(small._put(REFERENCE_SECONDS)))
            self._signal(signal.SIGCONT)
            time.sleep(1)  # the stop may cause an election, which is not counted
            self.cluster.settle()
        return {
            "sustained_puts_per_second": round(mean(rates)),
            "reference_puts_per_second": round(mean(references)),
            "sustained_elections": elections,
        }

    def _signal(self, number: signal.Signals) -> None:
        """Send a signal to all nodes."""
        for pid in self.cluster.pids():
            os.kill(pid, number)

    def _new_batch(self, part: int, parts: int) -> list[tuple[bytes, bytes]]:
        """Return items in ascending order, with random keys from one of `parts` equal ranges of all keys."""
        width, bits = 256**KEY_BYTES // parts, self._random.getrandbits
        offsets = sorted([bits(8 * KEY_BYTES) % width for _ in range(BATCH_KEYS)])
        values = self._random.randbytes(BATCH_KEYS * VALUE_BYTES)
        return [
            ((part * width + offset).to_bytes(KEY_BYTES), values[start : start + VALUE_BYTES])
            for offset, start in zip(offsets, range(0, len(values), VALUE_BYTES), strict=True)
        ]

    async def _load(self, keys: int, deadline: float) -> float:
        """Write batches until there are `keys` keys or `deadline` has passed. Return the keys per second."""

        async def put_batch(db: Any) -> None:
            part = parts.pop()
            items = self._new_batch(part, count) if self._options.sorted_load else self._new_batch(0, 1)
            await self.cluster.put_all(db, items)
            self.keys += BATCH_KEYS
            self._sample += [key for key, _ in items[::SAMPLE_STEP]]

        count = max(ceil((keys - self.keys) / BATCH_KEYS), 1)
        parts = list(reversed(range(count)))
        return BATCH_KEYS * await self._rate(put_batch, LOADERS, lambda: not parts or time.monotonic() > deadline)

    async def _put(self, seconds: float) -> float:
        """Write single keys for `seconds`, and return the keys per second."""

        async def put(db: Any) -> None:
            item = self._random.randbytes(KEY_BYTES), self._random.randbytes(VALUE_BYTES)
            await db.put(*item)
            self.keys += 1
            self._last_item = item

        end = time.monotonic() + seconds
        return await self._rate(put, CALLERS, lambda: time.monotonic() > end)

    async def _get(self, seconds: float) -> float:
        """Read random loaded keys for `seconds`, and return the keys per second."""

        async def get(db: Any) -> None:
            if await db.get(self._random.choice(self._sample)) is None:
                sys.exit(f"{self.name} has lost a loaded key")

        end = time.monotonic() + seconds
        return await self._rate(get, CALLERS, lambda: time.monotonic() > end)

    async def _rate(self, call: Callable[[Any], Awaitable[None]], tasks: int, is_done: Callable[[], bool]) -> float:
        """Repeat `call` in `tasks` tasks until `is_done`, and return the calls per second."""

        async def work() -> int:
            calls = 0
            while not is_done():
                await call(db)
                calls += 1
            return calls

        async with self.cluster.connect() as db:
            await db.get(b"connect")
            began = time.monotonic()
            working = asyncio.gather(*(work() for _ in range(tasks)))
            while (await asyncio.wait([working], timeout=PROGRESS_SECONDS))[1]:
                print(f"{self.name}: {self.keys:,} keys", file=sys.stderr)
            return sum(working.result()) / (time.monotonic() - began)

    def _restart(self) -> float:
        """Kill and start all nodes, and return the seconds until a linearizable read returns the last write."""

        async def read() -> None:
            key, value = self._last_item
            async with self.cluster.connect() as db:
                if (item := await db.get(key)) is None or item.value != value:
                    sys.exit(f"{self.name} has lost its last acknowledged write")
                if isinstance(self.cluster, AegisCluster) and (count := await db.count()) != self.keys:
                    sys.exit(f"{self.name} has {count:,} of {self.keys:,} keys after the restart")

        self.cluster.close()
        began = time.monotonic()
        self.cluster.start()
        asyncio.run(read())
        return time.monotonic() - began


def wait_until_idle(pids: list[int]) -> None:
    """Wait until the processes use little CPU for a second."""
    for _ in range(IDLE_WAIT_SECONDS):
        before = sum(map(cpu_seconds, pids))
        time.sleep(1)
        if sum(map(cpu_seconds, pids)) - before < IDLE_CPU_SHARE:
            return


@contextmanager
def new_growth(name: str, options: argparse.Namespace) -> Iterator[Growth]:
    """Run an empty cluster for the duration of the block."""
    os.sync()
    time.sleep(DISCARD_SECONDS)
    with tempfile.TemporaryDirectory(prefix="data-size-", dir=options.data) as directory:
        cluster = EtcdCluster(Path(directory)) if name == "etcd" else AegisCluster(Path(directory), name)
        with closing(cluster):
            cluster.start()
            cluster.settle()
            yield Growth(name, cluster, options)


def measure(name: str, sizes: list[int], deadline: float, options: argparse.Namespace) -> list[Row]:
    """Grow a new cluster through `sizes`, and return the results at each. The size at `deadline` is the last."""
    rows: list[Row] = []
    with new_growth(name, options) as growth:
        for keys in sorted(sizes):
            if time.monotonic() > deadline:
                break
            # Only the disk store restarts quickly enough for several rounds at each size.
            rounds = ROUNDS if name == "disk" or keys == min(sizes) else 1
            rows.append(growth.measure_at(keys, deadline, rounds))
            print(f"{name}: {json.dumps(rows[-1])}", file=sys.stderr)
        if name == "disk" and len(rows) > 1 and options.sustained:
            rows[-1] |= growth.sustain(min(sizes))
    return rows


def markdown(results: dict[str, list[Row]]) -> Iterator[str]:
    """Yield the lines of a table of all results, and of a list of the disk store's ratios."""
    yield "| Store | Keys | Peak memory, MiB | Restart, ms | Puts/s | Gets/s | Loaded keys/s | Elections |"
    yield "| --- |" + " ---: |" * 7
    for name, rows in results.items():
        for row in rows:
            yield f"| {name} | " + " | ".join(f"{row[column]:,}" for column in ("keys", *METRICS, "elections")) + " |"
    if "disk" in results:
        first, last = results["disk"][0], results["disk"][-1]
        yield ""
        for name in ("memory", "etcd"):
            if name in results:
                ratio = first["puts_per_second"] / results[name][0]["puts_per_second"]
                yield f"- Puts/s, disk at {first['keys']:,} keys to {name} at {results[name][0]['keys']:,}: {ratio:.2f}"
        for metric, (title, _) in METRICS.items():
            ratio = last[metric] / max(first[metric], 1)
            yield f"- {title}, disk at {last['keys']:,} keys to {first['keys']:,}: {ratio:.2f}"
        if rate := last.get("sustained_puts_per_second"):
            reference = last["reference_puts_per_second"]
            yield (
                f"- Sustained puts/s, disk at {last['keys']:,} keys to {first['keys']:,}: {rate:,} to {reference:,}, "
                f"{rate / reference:.2f}, with {last['sustained_elections']} elections"
            )


def write_plots(results: dict[str, list[Row]], directory: Path) -> None:
    """Draw each metric against the number of keys."""
    directory.mkdir(parents=True, exist_ok=True)
    for metric, (title, unit) in METRICS.items():
        series = {
            name if name == "etcd" else f"{name} store": [(row["keys"], max(row[metric], 1)) for row in rows]
            for name, rows in results.items()
        }
        (directory / f"store-{metric.replace('_', '-')}.svg").write_text(draw(title, "keys", unit, series))


def main() -> None:
    """Measure, and write the tables, the plots and the JSON file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    sizes: dict[str, Any] = {"type": int, "nargs": "*", "metavar": "KEYS", "help": "none to skip; default: %(default)s"}
    parser.add_argument("--etcd", default=[300_000], **sizes)
    parser.add_argument("--memory", default=[300_000, 10**6, 3 * 10**6], **sizes)
    parser.add_argument("--disk", default=[300_000, 10**6, 3 * 10**6, 10**7], **sizes)
    parser.add_argument("--sorted-load", action="store_true", help="load the keys in ascending order")
    parser.add_argument("--seconds", type=float, default=2, help="duration of each round of puts or gets (2)")
    parser.add_argument("--sustained", type=float, default=60, help="duration of each sustained round; 0: none (60)")
    parser.add_argument("--minutes", type=float, default=60, help="stop loading after this time in all (60)")
    parser.add_argument("--data", type=Path, help="where the nodes' directories are created")
    parser.add_argument("--plots", type=Path, help="the directory for the SVG files")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the results")
    options = parser.parse_args()
    if options.etcd and not (Etcd.is_installed() and find_spec("aetcd")):
        print("skipping etcd: it needs etcd on PATH and the package aetcd", file=sys.stderr)
        options.etcd = []
    deadline, results = time.monotonic() + 60 * options.minutes, {}
    for name in ("etcd", "memory", "disk"):
        if (asked := getattr(options, name)) and (rows := measure(name, asked, deadline, options)):
            results[name] = rows
    print(*markdown(results), sep="\n")
    if options.json:
        options.json.write_text(json.dumps(results, indent=1) + "\n")
    if options.plots and results:
        write_plots(results, options.plots)


if __name__ == "__main__":
    main()
