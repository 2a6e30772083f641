"""Measure how long calls wait while a database is loaded, split, backed up and spread, with default settings.

Callers load batches into three local nodes. A backup, a fourth node, the loss of a node and a fifth node follow. During
all steps, others write a row, read one, commit a transaction, and ask all shards; only the last has more than the
default timeout. Then all nodes are killed and restarted, the rows are compared with the acknowledged ones, and the
backup is restored. It needs free space of eight times the data.

With --split, the step after the load is a split on request, during which the load goes on without a pause.

    python benchmarks/engine_growth.py [--mib 4096] [--row-bytes 100] [--shards 16|auto] [--keys [disk|memory]]
                                       [--strategy hash|range] [--random-keys] [--callers 1] [--load-only] [--split]
                                       [--plot FILE.svg]
"""

import argparse
import asyncio
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from itertools import count, takewhile
from pathlib import Path
from random import Random

from helpers import growing_rows, latency_chart
from helpers.growing_rows import Checksum, Count, Find, Get, Load, Touch, checksum
from helpers.usage import peak_resident_bytes

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.shard import ShardMap
from aegis_replication.state_machine.commands import Put

MIB, GIB = 1 << 20, 1 << 30
BATCH_BYTES, KEY_BYTES = 1_000_000, 10
PATIENT_SECONDS = 1800.0
SAMPLES_PER_BATCH = 100  # of the keys, from which the sizes of shards are estimated
SCATTER = 6_180_339_887  # coprime to 10, so that multiplying by it permutes the keys


class Engine:
    """The calls of the benchmark on the SQLite engine."""

    def __init__(self, db: aegis.Client) -> None:
        self.db = db

    async def load(self, rows: dict[str, bytes]) -> None:
        """Store rows."""
        await self.db.call_batch(Load(rows))

    async def get(self, key: str) -> None:
        """Read one row."""
        await self.db.query(Get(key))

    async def ask_all(self) -> None:
        """Get a quick answer from every shard."""
        await self.db.query_all(Find("0" * KEY_BYTES), timeout=PATIENT_SECONDS)

    async def commit(self, rows: dict[str, bytes]) -> None:
        """Store rows in one transaction."""
        tx = await aegis.TransactionCoordinator(self.db).begin()
        for key, value in rows.items():
            await tx.execute(Load({key: value}))
        await tx.commit()

    async def checksum(self) -> int:
        """Return the checksum of all rows."""
        return sum(await self.db.query_all(Checksum(), timeout=PATIENT_SECONDS))

    async def count(self) -> int:
        """Return the number of rows."""
        return sum(await self.db.query_all(Count(), timeout=PATIENT_SECONDS))


class Keys(Engine):
    """The same calls on the built-in keys."""

    async def load(self, rows: dict[str, bytes]) -> None:
        """Store rows with one batch for each shard, because a batch across shards is a transaction."""
        shards, parts = await self.db.shard_map(), defaultdict(list)
        for key, value in rows.items():
            parts[shards.shard_for_key(key).id].append(Put(key.encode(), value))
        await asyncio.gather(*map(self.db.write_batch, parts.values()))

    async def get(self, key: str) -> None:
        """Read one row."""
        await self.db.get(key)

    async def ask_all(self) -> None:
        """Get a quick answer from every shard."""
        await self.db.count(prefix="absent", timeout=PATIENT_SECONDS)

    async def commit(self, rows: dict[str, bytes]) -> None:
        """Store rows in one transaction."""
        await self.db.write_batch([Put(key.encode(), value) for key, value in rows.items()])

    async def checksum(self) -> int:
        """Return the checksum of all rows."""
        return sum([checksum([(item.key.decode(), item.value)]) async for item in self.db.scan()])

    async def count(self) -> int:
        """Return the number of rows."""
        return await self.db.count(timeout=PATIENT_SECONDS)


class Growth:
    """One load with the steps after it, and the record of their calls."""

    def __init__(self, store: Engine, asked: argparse.Namespace) -> None:
        self.store, self.asked, self.began, self.rows, self.is_over = store, asked, time.monotonic(), 0, False
        self.samples: list[tuple[str, int]] = []  # acknowledged keys, each with the bytes that it stands for
        self.maps: list[tuple[ShardMap, int]] = []  # each map, and the number of samples when it was seen last
        self.checksum = 0  # of the acknowledged rows
        self.calls: dict[str, list[tuple[float, float]]] = defaultdict(list)
        self.failures: Counter[str] = Counter()
        self.marks: dict[str, float] = {}  # when a step began, or the number of shards reached a power of two

    @property
    def seconds(self) -> float:
        """The time since the load began."""
        return time.monotonic() - self.began

    async def run(self, nodes: LocalProcesses) -> None:
        """Take the steps beside the probes."""
        store, numbers = self.store, count()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._probe("write", lambda: self._store(store.load, {f"probe{next(numbers)}": b""})))
            tasks.create_task(self._probe("query", lambda: store.get(f"{next(numbers):0{KEY_BYTES}}")))
            tasks.create_task(self._probe("transaction", lambda: self._store(store.commit, pair(next(numbers)))))
            tasks.create_task(self._probe("all shards", store.ask_all))
            tasks.create_task(self._show_progress())
            await self._step("load", self._load_all(nodes))
            if self.asked.split:
                await self._step("split", self._split_under_load())
            if not self.asked.load_only:
                await self._step("backup", store.db.backup(nodes.directory / "backup", timeout=PATIENT_SECONDS))
                await self._step("fourth node", asyncio.to_thread(add_node, nodes, "n4"))
                await self._step("kills", asyncio.to_thread(kill_each, nodes))
                await self._step("fifth node", asyncio.to_thread(add_node, nodes, "n5"))
            self.is_over = True

    async def _step(self, name: str, work: Awaitable[object]) -> None:
        """Report the duration of a step, and the longest calls that have ended within it or in the next second."""
        began = self.marks[name] = self.seconds
        await work
        report(f"{name.capitalize()}, s", f"{self.seconds - began:.0f}")
        await asyncio.sleep(1)
        for kind, calls in self.calls.items():
            if durations := [seconds for start, seconds in calls if start + seconds > began]:
                report(f"{name.capitalize()}, longest call: {kind}, s", f"{max(durations):.2f}")

    async def _load_all(self, nodes: LocalProcesses) -> None:
        """Load the data, and wait for the last splits."""
        size_bytes, row_bytes = self.asked.mib * MIB, self.asked.row_bytes
        for start in range(0, size_bytes, GIB):
            began, end = self.seconds, min(start + GIB, size_bytes)
            batches = self._batches(range(start // row_bytes, end // row_bytes))
            await asyncio.gather(*[self._load(batches) for _ in range(self.asked.callers)])
            report(f"GiB {start // GIB + 1}, MiB/s", f"{(end - start) / MIB / (self.seconds - began):.1f}")
        await asyncio.to_thread(nodes.wait_at_rest, timeout=PATIENT_SECONDS)
        await self.store.ask_all()

    async def _split_under_load(self) -> None:
        """Split the first shard, and load further batches until both halves have pruned."""

        async def split() -> None:
            first, *_ = await self.store.db.shard_map()
            await aegis.Cluster(self.store.db).split(first.id, timeout=PATIENT_SECONDS)
            await self.store.db.call_all(Touch(), timeout=PATIENT_SECONDS)

        task, numbers = asyncio.create_task(split()), range(self.asked.mib * MIB // self.asked.row_bytes, 10**KEY_BYTES)
        await self._load(takewhile(lambda _: not task.done(), self._batches(numbers)))
        await task

    def _batches(self, numbers: range) -> Iterator[dict[str, bytes]]:
        """Yield the rows with these numbers, and with random values."""
        random, step = Random(numbers.start), BATCH_BYTES // self.asked.row_bytes
        factor, value_bytes = SCATTER if self.asked.random_keys else 1, self.asked.row_bytes - KEY_BYTES
        for first in range(0, len(numbers), step):
            keys = [f"{n * factor % 10**KEY_BYTES:0{KEY_BYTES}}" for n in numbers[first : first + step]]
            yield {key: random.randbytes(value_bytes) for key in keys}

    async def _load(self, batches: Iterator[dict[str, bytes]]) -> None:
        """Store batches one after another, and note which shards held them."""
        for rows in batches:
            await self._time("batch", self._store(self.store.load, rows))
            keys = list(rows)[:: len(rows) // SAMPLES_PER_BATCH or 1]
            self.samples += [(key, len(rows) * self.asked.row_bytes // len(keys)) for key in keys]
            shards = await self.store.db.shard_map(timeout=PATIENT_SECONDS)
            if self.maps and len(self.maps[-1][0]) == len(shards):
                self.maps.pop()
            self.maps.append((shards, len(self.samples)))

    def largest_shard(self) -> float:
        """Return the highest ratio of a shard's size to its limit, estimated from the samples."""
        ratios = []
        for shards, seen in self.maps:
            sizes: Counter[int] = Counter()
            for key, size_bytes in self.samples[:seen]:
                sizes[shards.shard_for_key(key).id] += size_bytes
            ratios.append(max(sizes.values()) / aegis.Sharding(auto=True).split_bytes_with(len(shards)))
        return max(ratios)

    async def _store(self, call: Callable[[dict[str, bytes]], Awaitable[None]], rows: dict[str, bytes]) -> None:
        """Store rows, and count them once they are acknowledged."""
        await call(rows)
        self.rows, self.checksum = self.rows + len(rows), self.checksum + checksum(rows.items())

    async def _probe(self, kind: str, call: Callable[[], Awaitable[None]]) -> None:
        """Repeat a call until the last step is over."""
        while not self.is_over:
            await self._time(kind, call())
            await asyncio.sleep(0.25)

    async def _time(self, kind: str, call: Awaitable[None]) -> None:
        """Record the duration and the outcome of a call."""
        start = self.seconds
        try:
            await call
        except aegis.AegisError as error:
            self.failures[kind] += 1
            print(f"{start:.0f} s: {kind}: {error!r}", file=sys.stderr)
        self.calls[kind].append((start, self.seconds - start))

    async def _show_progress(self) -> None:
        """Follow the number of shards, and print a line every ten seconds."""
        for turn in count():
            shards = len(await self.store.db.shard_map(timeout=PATIENT_SECONDS))
            if self.asked.shards == "auto" and shards >= 8:  # earlier labels would overlap
                self.marks.setdefault(f"{1 << shards.bit_length() - 1} shards", self.seconds)
            if turn % 10 == 0:
                longest = max((seconds for calls in self.calls.values() for _, seconds in calls), default=0)
                size = f"{self.rows * self.asked.row_bytes // MIB:,} MiB in {shards} shards"
                print(f"{self.seconds:.0f} s: {size}; longest call {longest:.1f} s", file=sys.stderr)
            if self.is_over:
                return
            await asyncio.sleep(1)


def pair(number: int) -> dict[str, bytes]:
    """Return the two rows of a transaction."""
    return {f"left{number}": b"", f"right{number}": b""}


def report(name: str, value: object) -> None:
    """Print one row of the Markdown table."""
    print(f"| {name} | {value} |", flush=True)


@contextmanager
def timed(name: str) -> Iterator[None]:
    """Report the duration of a block."""
    began = time.monotonic()
    yield
    report(f"{name}, s", f"{time.monotonic() - began:.1f}")


def count_new_leaders(nodes: LocalProcesses) -> tuple[int, int]:
    """Return the handovers, and the elections after each group's first. Only the logs tell them apart."""
    logs = "".join(node.log_path.read_text() for node in nodes.nodes.values())
    won = set(re.findall(r"group=(\d+) \S+ term=(\d+) .*: won election", logs))
    handed = won.intersection(re.findall(r"group=(\d+) \S+ term=(\d+) .* transferred leadership", logs))
    return len(handed), len(won - handed) - len(nodes.terms())


async def grow(nodes: LocalProcesses, store: Engine, asked: argparse.Namespace) -> Growth:
    """Take the steps, report on them, and return their record."""
    growth = Growth(store, asked)
    await growth.run(nodes)
    handovers, elections = count_new_leaders(nodes)
    report("Shards", len(await store.db.shard_map()))
    if asked.keys and asked.shards == "auto":
        report("Largest shard, in times its limit", f"{growth.largest_shard():.2f}")
    report("Failed calls", f"{growth.failures.total()} of {sum(map(len, growth.calls.values())):,}")
    report("Handovers for balance", handovers)
    report("Elections, besides each new shard's first", elections)
    report("Peak memory of a node, MiB", max(peak_resident_bytes(node.pid) for node in nodes.nodes.values()) // MIB)
    if asked.plot:
        name = f"The {asked.keys} store" if asked.keys else "SQLite"
        title = f"{name}: {asked.mib:,} MiB in rows of {asked.row_bytes:,} bytes"
        asked.plot.write_text(latency_chart.draw(title, growth.calls, growth.marks))
    return growth


def add_node(nodes: LocalProcesses, name: str) -> None:
    """Start a further node, and wait until it has its share."""
    nodes.add(name).start()
    nodes.wait_at_rest(timeout=PATIENT_SECONDS)


def kill_each(nodes: LocalProcesses) -> None:
    """Kill and restart each node in turn."""
    for node in nodes.nodes.values():
        node.kill()
        node.start()
        nodes.wait_caught_up(timeout=PATIENT_SECONDS)


async def restore(nodes: LocalProcesses, asked: argparse.Namespace) -> None:
    """Time the restore of the backup on one new node, up to its first answer, and count its rows."""
    options = [*node_options(asked), "--cluster", "restored"]
    with LocalProcesses(nodes.directory / "restored", count=1, options=options) as restored:
        node = restored.nodes["n1"]
        node.peers = {}
        command = [sys.executable, "-m", "aegis_replication.cli.main", "restore", str(nodes.directory / "backup")]
        command += ["--data", str(node.directory), "--name", "n1", "--cluster", "restored"]
        async with aegis.connect(restored.url) as db:
            store = (Keys if asked.keys else Engine)(db)
            with timed("Restore and first start"):
                await asyncio.to_thread(subprocess.run, command, check=True, stdout=subprocess.DEVNULL)
                restored.start()
                await store.ask_all()
            report("Rows restored", f"{await store.count():,}")


async def measure(nodes: LocalProcesses, asked: argparse.Namespace) -> None:
    """Run the benchmark on started nodes."""
    async with aegis.connect(nodes.url) as db:
        store = (Keys if asked.keys else Engine)(db)
        growth = await grow(nodes, store, asked)
        if not asked.load_only:
            with timed("Restart of all nodes"):
                nodes.kill_all()
                nodes.start()
                await store.ask_all()
        report("Rows stored; acknowledged", f"{await store.count():,}; {growth.rows:,}")
        report("Their checksums are equal", "yes" if await store.checksum() == growth.checksum else "NO")
    if not asked.load_only:
        nodes.stop()
        await restore(nodes, asked)


def node_options(asked: argparse.Namespace) -> list[str]:
    """Return the flags of each node."""
    options = ["--store", asked.keys] if asked.keys else ["--state-machine", f"{growing_rows.__file__}:Rows"]
    return [*options, "--log-level", "debug"]  # at which shards log their handovers


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=4096, help="the size of all keys and values (4096)")
    parser.add_argument("--shards", default="auto", help="their fixed number, or auto (auto)")
    parser.add_argument("--row-bytes", type=int, default=100, help="the size of a key with its value (100)")
    parser.add_argument("--keys", nargs="?", const="disk", choices=("disk", "memory"), help="keys instead of SQLite")
    parser.add_argument("--strategy", choices=("hash", "range"), default="hash", help="of the shards (hash)")
    parser.add_argument("--random-keys", action="store_true", help="load the keys in scattered order, not ascending")
    parser.add_argument("--callers", type=int, default=1, help="how many load at the same time (1)")
    parser.add_argument("--load-only", action="store_true", help="skip the backup and all that follows it")
    parser.add_argument("--split", action="store_true", help="split a shard of SQLite while the load goes on")
    parser.add_argument("--plot", type=Path, help="draw the latency over time into this SVG file")
    asked = parser.parse_args()
    shards = {"auto": True} if asked.shards == "auto" else {"shard_count": int(asked.shards)}
    sharding = aegis.Sharding(strategy=asked.strategy, **shards)
    print("| Measure | Result |\n| --- | ---: |")
    with (
        tempfile.TemporaryDirectory(prefix="engine-growth-") as directory,
        LocalProcesses(Path(directory), sharding=sharding, options=node_options(asked)) as nodes,
    ):
        nodes.start_and_wait()
        asyncio.run(measure(nodes, asked))


if __name__ == "__main__":
    main()
