"""What a work queue costs, beside plain puts and watches, beside SAQ on Redis and beside PgQueuer on PostgreSQL.

    python benchmarks/queues.py [--parts rates workers latency backlog stats] [--systems 0 8 saq pgqueuer] [-o json]

A system is three of our nodes with that many shards, or a queue library with one server that has no replica. All run
on loopback and flush each write to the same disk. Figures are medians of rounds in which all workloads of a part take
turns. Jobs are put one at a time, and their handlers do nothing.

    rates    64 concurrent calls put jobs, then 64 workers claim and acknowledge them; against plain puts
    workers  32 workers empty a queue, against 4
    latency  the time from the start of a put to a waiting worker, against the time to a plain put's watch event
    backlog  `rates` behind --jobs waiting jobs, and again after these were deleted, against a new cluster. Only our
             nodes, on the disk store. Batches write and delete the keys that puts and acknowledgements would
    stats    only on request: the CPU time of `stats()` with --jobs due, delayed or dead jobs, against 10,000, on both
             stores. One node runs in this process, so that the time includes its work

SAQ runs without its periodic upkeep and keeps no results. PgQueuer claims as many jobs at once as there are workers,
and acknowledges them in the background, in batches. The targets apply without shards.

Needs Linux; for the peers also redis-server on PATH, Debian's postgresql and `make bench-peers`.
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any, TypeAlias

import msgspec
from helpers.peers import HOST, Redis
from indexes import expect, postgres_programs, say
from transfers import postgres_server

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.cli.loops import run
from aegis_replication.cli.output import print_rows
from aegis_replication.storage.base import StoreKind

NODES, CALLERS, FEW_WORKERS, MANY_WORKERS = 3, 64, 4, 32
WARM_UP_JOBS, LOAD_BATCH, LOADERS, POSTGRES_CONNECTIONS = 256, 1_000, 4, 16
PAUSE_SECONDS, TIMEOUT_SECONDS = 0.02, 60.0
NAME, JOB_PREFIX, TEXT = "mail", b"queues/{mail}/job/", "x" * 100
LABELS = {"0": "no shards", "8": "8 shards", "saq": "SAQ, Redis", "pgqueuer": "PgQueuer, PostgreSQL"}

RATIOS = [  # the measured workload, the workload that it is compared with, and the least ratio of their rates
    ("put, claim, ack", "plain put", 1 / 5),
    (f"{MANY_WORKERS} workers", f"{FEW_WORKERS} workers", 1.0),
    ("with a backlog", "without a backlog", 0.7),
    ("after finished jobs", "without finished jobs", 0.7),
]
LATENCY_RATIO_MAX = 2.0
STATS_RATIO_MAX = 3.0
STATS_BASE_JOBS = 10_000

Handler: TypeAlias = Callable[[], object]
"""Is called when a worker receives a job."""

Workload: TypeAlias = Callable[[int], Awaitable[float]]
"""Performs the given number of operations, and returns the seconds that they took."""

Subject: TypeAlias = tuple[str, str]
"""A system and the name of a workload."""

Figures: TypeAlias = dict[Subject, float]


async def repeat(call: Callable[[int], Awaitable[object]], numbers: Iterable[int], callers: int) -> float:
    """Call `call` with each number from `callers` tasks, and return the seconds that this took."""
    remaining, begun = iter(numbers), time.perf_counter()

    async def work() -> None:
        for number in remaining:
            await call(number)

    await asyncio.gather(*(work() for _ in range(callers)))
    return time.perf_counter() - begun


class System(ABC):
    """One queue of a system under test."""

    @abstractmethod
    async def put(self, number: int) -> None:
        """Add one job durably."""

    @abstractmethod
    async def work(self, jobs: int, workers: int, handle: Handler = lambda: None) -> float:
        """Claim, handle and acknowledge `jobs` jobs, and return the seconds that this took."""

    async def put_and_work(self, jobs: int) -> float:
        """Return the seconds that it takes to put and then finish `jobs` jobs."""
        return await repeat(self.put, range(jobs), CALLERS) + await self.work(jobs, CALLERS)

    async def drain(self, workers: int, jobs: int) -> float:
        """Return the seconds that `workers` workers take to finish `jobs` waiting jobs."""
        await repeat(self.put, range(jobs), CALLERS)
        return await self.work(jobs, workers)


class Ours(System):
    """A queue of our cluster, and the plain calls that it is compared with."""

    def __init__(self, db: aegis.Client) -> None:
        self.db, self.queue = db, db.queue(NAME, str)

    async def put(self, number: int) -> None:
        await self.queue.put(TEXT)

    async def work(self, jobs: int, workers: int, handle: Handler = lambda: None) -> float:
        async def finish(_: int) -> None:
            job = await self.queue.get(timeout=TIMEOUT_SECONDS)
            if job is None or (job.value, job.attempt) != (TEXT, 1):
                sys.exit(f"expected the first delivery of a job, but got {job}")
            async with job:
                handle()

        return await repeat(finish, range(jobs), workers)

    async def plain_put(self, number: int) -> None:
        """Write one key."""
        await self.db.put(f"plain/{number}", TEXT)

    async def plain_puts(self, puts: int) -> float:
        """Return the seconds that it takes to write `puts` keys."""
        return await repeat(self.plain_put, range(puts), CALLERS)

    async def watch(self, events: int, handle: Handler) -> None:
        """Handle the next `events` events of plain puts."""
        async with self.db.watch(prefix="plain/") as changes:
            for _ in range(events):
                await anext(changes)
                handle()

    async def load(self, jobs: int) -> list[bytes]:
        """Fill the empty queue with `jobs` copies of a job, due a millisecond apart, and return their keys."""
        await self.put(0)
        [model] = await self.db.list(prefix=JOB_PREFIX)
        await self.db.delete(model.key)
        rest = model.key.removeprefix(JOB_PREFIX)
        due_ms, suffix = int.from_bytes(rest[:8]), rest[8:]
        keys = [JOB_PREFIX + each.to_bytes(8) + suffix for each in range(due_ms - jobs, due_ms)]
        await self._in_batches("loading", keys, lambda batch, key: batch.put(key, model.value))
        return keys

    async def finish_all(self, loaded: list[bytes]) -> None:
        """Delete the loaded jobs key by key, and finish the other jobs."""
        await self._in_batches("deleting", loaded, lambda batch, key: batch.delete(key))
        stats = await self.queue.stats(exact=True)
        expect(stats.claimed == stats.dead == 0, f"jobs were left unfinished: {stats}")
        await self.work(stats.waiting, CALLERS)

    async def _in_batches(self, verb: str, keys: list[bytes], write: Callable[[Any, bytes], object]) -> None:
        async def commit(first: int) -> None:
            if first % (100 * LOAD_BATCH) == 0:
                say(f"  {verb} job {first + 1:,} of {len(keys):,}")
            batch = self.db.batch()
            for key in keys[first : first + LOAD_BATCH]:
                write(batch, key)
            await batch.commit()

        await repeat(commit, range(0, len(keys), LOAD_BATCH), LOADERS)


class Saq(System):
    """A queue of SAQ."""

    def __init__(self, queue: Any) -> None:
        self.queue = queue

    async def put(self, number: int) -> None:
        await self.queue.enqueue(NAME, text=TEXT, ttl=-1)

    async def work(self, jobs: int, workers: int, handle: Handler = lambda: None) -> float:
        async def handler(context: object, text: str) -> None:
            handle()

        worker, completed = import_module("saq").Worker(self.queue, [(NAME, handler)]), self.queue.complete
        seconds = await repeat(lambda _: worker.process(), range(jobs), workers)
        expect(self.queue.complete == completed + jobs, "SAQ left jobs unfinished")
        return seconds


class PgQueuer(System):
    """A queue of PgQueuer. Workers have their own connections, so they never wait for those of producers."""

    def __init__(self, producer: Any, consumer: Any) -> None:
        self.producer, self.consumer = producer, consumer

    async def put(self, number: int) -> None:
        await self.producer.enqueue(NAME, TEXT.encode())

    async def work(self, jobs: int, workers: int, handle: Handler = lambda: None) -> float:
        manager, handled_at = import_module("pgqueuer").QueueManager(self.consumer), []

        async def handler(job: object) -> None:
            handle()
            handled_at.append(time.perf_counter())
            if len(handled_at) == jobs:
                manager.shutdown.set()

        manager.entrypoint(NAME)(handler)
        await manager.run(batch_size=workers)
        seconds = time.perf_counter() - handled_at[0]  # without the checks of the schema at the start
        expect(not await self.consumer.queue_size(), "PgQueuer left jobs unfinished")
        return seconds


# --- servers ---


def new_directory(stack: AsyncExitStack) -> Path:
    """Return a directory that is removed when `stack` closes."""
    return Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aegis-queues-")))


async def start_ours(stack: AsyncExitStack, shards: int, store: StoreKind) -> Ours:
    """Start a cluster that runs until `stack` closes."""
    sharding = local_sharding(shards or None, NODES)
    cluster = stack.enter_context(LocalProcesses(new_directory(stack), sharding=sharding, store=store))
    await asyncio.to_thread(cluster.start)
    await asyncio.to_thread(cluster.wait_at_rest if shards else cluster.wait_leader)
    return Ours(await stack.enter_async_context(aegis.connect(cluster.url, timeout=TIMEOUT_SECONDS)))


async def start(stack: AsyncExitStack, system: str, store: StoreKind) -> System:
    """Start the servers of `system`, which run until `stack` closes."""
    say(f"starting: {LABELS[system]}")
    if system == "saq":
        port = stack.enter_context(Redis(new_directory(stack))).port
        queue = import_module("saq").Queue.from_url(f"redis://{HOST}:{port}", max_concurrent_ops=CALLERS)
        stack.push_async_callback(queue.disconnect)
        return Saq(queue)
    if system == "pgqueuer":
        _, port = stack.enter_context(postgres_server(postgres_programs(), CALLERS + POSTGRES_CONNECTIONS))
        library, address = import_module("pgqueuer"), f"postgresql://bench@{HOST}:{port}/postgres"

        async def connect(size: int) -> Any:
            # By default, the pool resets a connection after each statement, which costs a round trip.
            pool = import_module("asyncpg").create_pool(
                address, min_size=size, max_size=size, ssl=False, reset=lambda _: asyncio.sleep(0)
            )
            return library.Queries(library.AsyncpgPoolDriver(await stack.enter_async_context(pool)))

        peer = PgQueuer(await connect(CALLERS), await connect(POSTGRES_CONNECTIONS))
        await peer.producer.install()
        return peer
    return await start_ours(stack, int(system), store)


# --- parts ---


async def in_turns(title: str, workloads: dict[Subject, Workload], options: argparse.Namespace) -> Figures:
    """Return the median rate of each workload. A round has as many operations as the last one did in --seconds."""
    rates: dict[Subject, list[float]] = defaultdict(list)
    for subject, workload in workloads.items():
        rates[subject].append(WARM_UP_JOBS / await workload(WARM_UP_JOBS))
    for number in range(options.rounds):
        say(f"{title}: round {number + 1} of {options.rounds}")
        for subject, workload in workloads.items():
            operations = max(CALLERS, round(rates[subject][-1] * options.seconds))
            rates[subject].append(operations / await workload(operations))
    return {subject: statistics.median(each[1:]) for subject, each in rates.items()}


async def measure_rates(systems: dict[str, System], options: argparse.Namespace) -> Figures:
    """Return the rates of whole jobs and of plain puts."""
    workloads: dict[Subject, Workload] = {}
    for name, system in systems.items():
        workloads[name, "put, claim, ack"] = system.put_and_work
        if isinstance(system, Ours):
            workloads[name, "plain put"] = system.plain_puts
    return await in_turns("rates", workloads, options)


async def measure_workers(systems: dict[str, System], options: argparse.Namespace) -> Figures:
    """Return the rates at which few and many workers finish jobs."""
    workloads: dict[Subject, Workload] = {
        (name, f"{workers} workers"): partial(system.drain, workers)
        for name, system in systems.items()
        for workers in (FEW_WORKERS, MANY_WORKERS)
    }
    return await in_turns("workers", workloads, options)


async def measure_backlog(name: str, options: argparse.Namespace) -> Figures:
    """Return the rates of whole jobs in a cluster with many waiting or finished jobs, and in a cluster without."""
    say(f"backlog: {LABELS[name]}")
    async with AsyncExitStack() as stack:
        new, used = await start_ours(stack, int(name), "disk"), await start_ours(stack, int(name), "disk")

        async def compare(measured: str, base: str) -> Figures:
            workloads: dict[Subject, Workload] = {(name, measured): used.put_and_work, (name, base): new.put_and_work}
            return await in_turns(measured, workloads, options)

        loaded = await used.load(options.jobs)
        rates = await compare("with a backlog", "without a backlog")
        await used.finish_all(loaded)
        return rates | await compare("after finished jobs", "without finished jobs")


async def until_idle() -> None:
    """Wait until this process hardly uses the CPU. A snapshot or compaction after a load would count as `stats()`."""
    while True:
        begun = time.process_time()
        await asyncio.sleep(0.5)
        if time.process_time() - begun < 0.05:
            return


async def stats_seconds(db: aegis.Client, state: str, sizes: Iterable[int], rounds: int) -> list[float]:
    """Grow a queue to each of `sizes` jobs in `state`, and return the median CPU seconds of `stats()` at each size."""
    queue = db.queue(state, str)
    await queue.put(TEXT, delay=86_400 if state == "delayed" else 0)
    if state == "dead" and (job := await queue.get()):
        await job.bury("refused")
    [model] = await db.list(prefix=f"queues/{{{state}}}/")
    medians = []
    loaded = 1
    for size in sizes:
        for first in range(loaded, size, LOAD_BATCH):
            batch = db.batch()
            for number in range(first, min(first + LOAD_BATCH, size)):
                batch.put(model.key + number.to_bytes(4), model.value)
            await batch.commit()
        loaded = size
        counted = await queue.stats(exact=True)
        expect(counted.waiting + counted.dead == size, f"expected {size} {state} jobs, but got {counted}")
        await until_idle()
        seconds = []
        for _ in range(5 * rounds):
            begun = time.process_time()
            await queue.stats()
            seconds.append(time.process_time() - begun)
        medians.append(statistics.median(seconds))
    return medians


async def measure_stats(options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return a row for each store and state of jobs, with the cost of `stats()` for a small and a large queue."""
    rows = []
    sizes = sorted((STATS_BASE_JOBS, options.jobs))
    for store, state in product(("memory", "disk"), ("due", "delayed", "dead")):
        say(f"stats: {state} jobs, {store} store")
        async with AsyncExitStack() as stack:
            db = await stack.enter_async_context(aegis.open(new_directory(stack), store=store, timeout=TIMEOUT_SECONDS))
            small, large = await stats_seconds(db, state, sizes, options.rounds)
        row = {"store": store, "jobs": state, "small_ms": round(1000 * small, 2), "large_ms": round(1000 * large, 2)}
        ratio = large / small
        rows.append(row | {"ratio": round(ratio, 3), "at_most": STATS_RATIO_MAX, "holds": ratio <= STATS_RATIO_MAX})
    return rows


async def delays(put: Callable[[int], Awaitable[None]], receive: Any, samples: int) -> list[float]:
    """Return the seconds from the start of each of `samples` puts until `receive` calls its handler."""
    arrivals: asyncio.Queue[float] = asyncio.Queue()
    seconds = []
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(receive(samples + 1, handle=lambda: arrivals.put_nowait(time.perf_counter())))
        await asyncio.sleep(10 * PAUSE_SECONDS)
        for number in range(samples + 1):
            await asyncio.sleep(PAUSE_SECONDS)  # until the receiver waits again
            begun = time.perf_counter()
            await put(number)
            seconds.append(await asyncio.wait_for(arrivals.get(), TIMEOUT_SECONDS) - begun)
    return seconds[1:]


async def measure_latency(systems: dict[str, System], options: argparse.Namespace) -> Figures:
    """Return the median milliseconds from a put to a waiting worker, and to a watch."""
    seconds: dict[Subject, list[float]] = defaultdict(list)
    samples = max(1, round(options.seconds / PAUSE_SECONDS / 2))
    for number in range(options.rounds):
        say(f"latency: round {number + 1} of {options.rounds}")
        for name, system in systems.items():
            seconds[name, "worker"] += await delays(system.put, partial(system.work, workers=1), samples)
            if isinstance(system, Ours):
                seconds[name, "watch"] += await delays(system.plain_put, system.watch, samples)
    return {subject: 1000 * statistics.median(each) for subject, each in seconds.items()}


async def measure(options: argparse.Namespace) -> tuple[Figures, Figures]:
    """Return the rates and the latencies of the selected parts."""
    parts, rates, latencies = {*options.parts}, Figures(), Figures()
    if parts - {"backlog", "stats"}:
        async with AsyncExitStack() as stack:
            systems = {name: await start(stack, name, options.store) for name in options.systems}
            rates |= await measure_rates(systems, options) if "rates" in parts else {}
            rates |= await measure_workers(systems, options) if "workers" in parts else {}
            latencies |= await measure_latency(systems, options) if "latency" in parts else {}
    for name in filter(str.isdigit, options.systems):
        rates |= await measure_backlog(name, options) if "backlog" in parts else {}
    return rates, latencies


# --- output ---


def rate_rows(rates: Figures) -> list[dict[str, Any]]:
    """Return a row for each pair of workloads that was measured, and for our jobs against those of each peer."""
    pairs = [((name, measured), (name, base), target) for measured, base, target in RATIOS for name in LABELS]
    pairs += [(("0", "put, claim, ack"), (peer, "put, claim, ack"), 1.0) for peer in ("saq", "pgqueuer")]
    compared = {subject for measured, base, _ in pairs if {measured, base} <= {*rates} for subject in (measured, base)}
    rows = []
    for measured, base, target in pairs:
        name, workload = measured
        row = {"system": LABELS[name], "workload": workload, "per_second": round(rates.get(measured, 0))}
        if measured in rates and base in rates:
            ratio = rates[measured] / rates[base]
            row |= {"compared_with": base[1] if base[0] == name else LABELS[base[0]]}
            row |= {"its_per_second": round(rates[base]), "ratio": round(ratio, 3)}
            rows.append(row | ({"at_least": target, "holds": ratio >= target} if name == "0" else {}))
        elif measured in rates and measured not in compared:
            rows.append(row)
    return rows


def latency_rows(latencies: Figures) -> list[dict[str, Any]]:
    """Return a row for each system whose latency was measured."""
    rows = []
    for name, label in LABELS.items():
        if to_worker := latencies.get((name, "worker")):
            row: dict[str, Any] = {"system": label, "to_worker_ms": round(to_worker, 2)}
            if to_watch := latencies.get((name, "watch")):
                ratio = to_worker / to_watch
                row |= {"to_watch_ms": round(to_watch, 2), "ratio": round(ratio, 3)}
                row |= {"at_most": LATENCY_RATIO_MAX, "holds": ratio <= LATENCY_RATIO_MAX} if name == "0" else {}
            rows.append(row)
    return rows


def check_peers(systems: list[str]) -> None:
    """Exit if a selected peer is not installed."""
    if "saq" in systems and not (Redis.is_installed() and find_spec("saq")):
        sys.exit("Redis or SAQ is missing: put redis-server on PATH and make bench-peers, or --systems 0")
    if "pgqueuer" in systems:
        expect(find_spec("pgqueuer"), "PgQueuer is missing: make bench-peers, or --systems 0")
        postgres_programs()


def main() -> None:
    """Measure as the command line says, and print the figures."""
    parts = ["rates", "workers", "latency", "backlog"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=[*parts, "stats"], default=parts)
    parser.add_argument("--systems", nargs="+", choices=list(LABELS), default=["0", "saq", "pgqueuer"])
    parser.add_argument("--store", choices=("auto", "memory", "disk"), default="auto", help="except for backlog")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the size of the backlog")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.0, help="the approximate length of a round")
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    if min(options.jobs, options.rounds, options.seconds) <= 0:
        parser.error("--jobs, --rounds and --seconds must be above 0")
    if {*options.parts} - {"backlog", "stats"}:
        check_peers(options.systems)
    elif "backlog" in options.parts and not any(map(str.isdigit, options.systems)):
        parser.error("backlog measures only our nodes: add 0 or 8 to --systems")
    rates, latencies = run(measure(options), "auto")
    tables = {"rates": rate_rows(rates), "latencies": latency_rows(latencies)}
    if "stats" in options.parts:
        tables["stats"] = run(measure_stats(options), "auto")
    if options.output == "json":
        print(msgspec.json.format(msgspec.json.encode(tables)).decode())
        return
    for rows in filter(None, tables.values()):
        columns = list(max(rows, key=len))
        print_rows([dict.fromkeys(columns) | row for row in rows], "table", columns=columns)


if __name__ == "__main__":
    main()
