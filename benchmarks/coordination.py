"""Measure watches, locks and expiry on three durable nodes, beside three etcd nodes, from one Python program.

    python benchmarks/coordination.py [--parts writes,clients,burst,failover,expiry] [--rounds 3] [--seconds 2]

writes    Writes of 64 clients without a history, with one, and with 1,000 idle watchers; and those of the commit
          `--before`, which has no watches. The load generator is that of `aegis bench kv`.
clients   The time from a put to its event, events to 100 watchers, and lock handoffs among 16 contenders. etcd is used
          through aetcd, and its locks through its own Lock service, with one lease for each contender.
burst     The CPU time until 1,000 tasks hold a semaphore with 1,000 slots, and until they hold 1,000 separate locks.
          The node runs in this process, so its time is included.
failover  One watcher follows the full write speed for a minute, during which the leader is killed.
expiry    100,000 keys expire at the same time.

The contestants take turns, and the Markdown table has the medians of the rounds. etcd is taken from PATH.
"""

import argparse
import asyncio
import importlib.util
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from helpers.peers import START_SECONDS_MAX, Etcd

import aegis_replication as aegis
from aegis_replication._tools.bench.kv import KvBench, measure
from aegis_replication._tools.harness.polling import wait_until
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import AegisError, Compacted

VALUE = bytes(256)
IDLE_WATCHERS = 1_000
WATCHERS = 100
WRITERS = CONTENDERS = 16
BURST_TASKS = 1_000
EXPIRING_KEYS = 100_000
BATCH_KEYS = 1_000


class Row(NamedTuple):
    """A line of the table."""

    figure: str
    ours: str
    other: str
    target: str
    is_met: bool | None  # None: the other contestant was skipped


class Calls(NamedTuple):
    """One system as a Python program uses it. `watch` yields an iterator of events, and has started by then."""

    put: Callable[[bytes, bytes], Awaitable[Any]]
    watch: Callable[[bytes], AbstractAsyncContextManager[AsyncIterator[Any]]]
    make_lock: Callable[[], Awaitable[Callable[[], AbstractAsyncContextManager[Any]]]]


def say(text: str) -> None:
    """Show progress."""
    print(text, file=sys.stderr, flush=True)


@contextmanager
def nodes(directory: Path, source: Path | None = None) -> Iterator[LocalProcesses]:
    """Run three nodes, from the package in `source` if that is given."""
    with LocalProcesses(directory, environment={"PYTHONPATH": str(source)} if source else None) as cluster:
        cluster.start()
        cluster.wait_leader()
        cluster.wait_caught_up()
        yield cluster
    shutil.rmtree(directory)


async def medians(rounds: int, contestants: dict[str, Callable[[], Awaitable[float]]]) -> dict[str, float]:
    """Run the contestants in turns, and return the median of each."""
    results: dict[str, list[float]] = {name: [] for name in contestants}
    for _ in range(rounds):
        for name, run in contestants.items():
            results[name].append(await run())
            say(f"  {name}: {results[name][-1]:,.2f}")
    return {name: statistics.median(each) for name, each in results.items()}


# --- writes ---


def export_commit(commit: str, directory: Path) -> Path | None:
    """Extract the source of a commit of this repository, and return its path. Return None if git doesn't have it."""
    archive, repository = directory / "before.tar", Path(__file__).parents[1]
    command = ["git", "-C", str(repository), "archive", "-o", str(archive), commit, "src"]
    if not shutil.which("git") or subprocess.run(command, check=False, capture_output=True).returncode:
        say(f"skipped: the commit {commit} is not in {repository}")
        return None
    subprocess.run(["tar", "-xf", str(archive), "-C", str(directory)], check=True)
    return directory / "src"


async def write_rate(cluster: LocalProcesses, seconds: float, watchers: int = 0) -> float:
    """Return the writes a second under full load, while `watchers` wait for other keys."""
    async with aegis.connect(cluster.url) as db, AsyncExitStack() as stack:
        for number in range(watchers):
            watch = await stack.enter_async_context(db.watch(prefix=f"idle/{number}/"))
            stack.callback(asyncio.ensure_future(anext(watch, None)).cancel)
        load = partial(asyncio.to_thread, measure, KvBench(seconds=seconds, warmup_seconds=0.5), cluster)
        try:
            result = await load()
        except AegisError:
            say("  repeating the round: the load generator doesn't survive an election")
            await asyncio.to_thread(cluster.wait_leader)
            result = await load()
    say(f"  ({result['writes_per_cpu_second']:,} writes per CPU second of the nodes)")
    return float(result["writes_per_second"])


async def measure_writes(options: argparse.Namespace, directory: Path) -> list[Row]:
    """Compare the write rates of clusters that differ in what they track."""
    seconds, source = options.seconds, export_commit(options.before, directory)
    with ExitStack() as stack:
        plain, tracked, watched = (stack.enter_context(nodes(directory / name)) for name in ("a", "b", "c"))
        async with aegis.connect(tracked.url) as db, db.watch("first use"):
            pass
        contestants = {
            "no history": partial(write_rate, plain, seconds),
            "history": partial(write_rate, tracked, seconds),
            "idle watchers": partial(write_rate, watched, seconds, IDLE_WATCHERS),
        }
        if source:
            contestants["before"] = partial(write_rate, stack.enter_context(nodes(directory / "d", source)), seconds)
        rates = await medians(options.rounds, dict(contestants))

    def row(figure: str, name: str, base: str, label: str, percent: int) -> Row:
        """Return the row that compares the rate `name` with the rate `base`."""
        ours, target = f"{rates[name]:,.0f}", f"within {percent} %"
        if base not in rates:
            return Row(figure, ours, f"{label}: skipped", target, None)
        change = 100 * (rates[name] / rates[base] - 1)
        return Row(figure, f"{ours} ({change:+.1f} %)", f"{label}: {rates[base]:,.0f}", target, change >= -percent)

    return [
        row("Writes a second, no history", "no history", "before", options.before, 3),
        row("Writes a second, with history", "history", "no history", "no history", 25),
        row(f"Writes a second, {IDLE_WATCHERS:,} idle watchers", "idle watchers", "history", "with history", 5),
    ]


# --- clients ---


def our_calls(db: aegis.Client) -> Calls:
    """Return the calls of this package's client."""

    async def make_lock() -> Any:
        """Return a function that returns the lock."""
        return partial(db.lock, "contended")

    return Calls(db.put, lambda prefix: db.watch(prefix=prefix), make_lock)


@asynccontextmanager
async def etcd_calls(etcd: Etcd) -> AsyncIterator[Calls]:
    """Connect aetcd to etcd's leader."""
    import aetcd

    @asynccontextmanager
    async def watch(prefix: bytes) -> AsyncIterator[Any]:
        """Watch a prefix."""
        started = await client.watch_prefix(prefix)
        yield aiter(started)
        await started.cancel()

    @asynccontextmanager
    async def hold(lease: int) -> AsyncIterator[None]:
        """Call Lock and Unlock of v3lockpb. Their fields match those of two messages that aetcd has."""
        request = aetcd.rpc.RangeRequest(key=b"contended").SerializeToString()
        request += aetcd.rpc.LeaseGrantRequest(ID=lease).SerializeToString()
        reply = await lock(request)
        yield
        await unlock(aetcd.rpc.RangeRequest(key=aetcd.rpc.PutRequest.FromString(reply).value).SerializeToString())

    async def make_lock() -> Any:
        """Grant a lease, and return a function that returns the lock."""
        return partial(hold, (await client.lease(600)).id)

    async with aetcd.Client(*etcd.host_and_port(), options={"grpc.enable_http_proxy": 0}) as client:
        lock, unlock = (client.channel.unary_unary(f"/v3lockpb.Lock/{name}") for name in ("Lock", "Unlock"))
        yield Calls(client.put, watch, make_lock)


async def put_to_event(calls: Calls, seconds: float) -> float:
    """Return the median milliseconds from the call of a put to the arrival of its event."""
    latencies, until = [], time.perf_counter() + seconds
    async with calls.watch(b"latency") as events:
        while (began := time.perf_counter()) < until:
            put = asyncio.ensure_future(calls.put(b"latency", VALUE))
            await anext(events)
            latencies.append(time.perf_counter() - began)
            await put
    return 1000 * statistics.median(latencies)


async def fan_out(calls: Calls, seconds: float) -> float:
    """Return the events a second that all watchers of one prefix get. The time ends with the last event."""

    async def write(key: bytes) -> int:
        """Write until the time is up, and return the number of writes."""
        count = 0
        while time.perf_counter() < began + seconds:
            await calls.put(key, VALUE)
            count += 1
        return count

    async def follow(events: AsyncIterator[Any]) -> int:
        """Count the events before the last key."""
        count = 0
        while getattr(event := await anext(events), "kv", event).key != b"fan/last":
            count += 1
        return count

    async with AsyncExitStack() as stack:
        watches = [await stack.enter_async_context(calls.watch(b"fan/")) for _ in range(WATCHERS)]
        began, following = time.perf_counter(), asyncio.gather(*map(follow, watches))
        writes = sum(await asyncio.gather(*[write(b"fan/%d" % number) for number in range(WRITERS)]))
        await calls.put(b"fan/last", b"")
        if set(counts := await following) != {writes}:
            raise SystemExit(f"the watchers got {set(counts)} events for {writes} writes")
        return sum(counts) / (time.perf_counter() - began)


async def handoffs(calls: Calls, seconds: float) -> float:
    """Return the acquisitions a second of a lock that all contenders release at once."""
    holders = 0

    async def contend(lock: Callable[[], AbstractAsyncContextManager[Any]]) -> int:
        """Acquire the lock until the time is up, and return how often."""
        nonlocal holders
        count = 0
        while time.perf_counter() < began + seconds:
            async with lock():
                holders += 1
                await asyncio.sleep(0)
                if holders != 1:
                    raise SystemExit("the lock has two holders")
                holders, count = 0, count + 1
        return count

    locks = [await calls.make_lock() for _ in range(CONTENDERS)]
    began = time.perf_counter()
    return sum(await asyncio.gather(*map(contend, locks))) / (time.perf_counter() - began)


async def measure_clients(options: argparse.Namespace, directory: Path) -> list[Row]:
    """Compare watches and locks with etcd's."""
    rows = []
    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(nodes(directory / "clients"))
        systems = {"aegis": our_calls(await stack.enter_async_context(aegis.connect(cluster.url)))}
        if Etcd.is_installed() and importlib.util.find_spec("aetcd"):
            systems["etcd"] = await stack.enter_async_context(etcd_calls(stack.enter_context(Etcd(directory / "etcd"))))
        else:
            say("skipped: etcd, which needs the program etcd on PATH and the package aetcd")
        for figure, run, form, sign in (
            ("Put to event, ms", put_to_event, ".2f", -1),
            (f"Events a second to {WATCHERS} watchers", fan_out, ",.0f", 1),
            (f"Lock handoffs a second, {CONTENDERS} contenders", handoffs, ",.0f", 1),
        ):
            say(figure)
            got = await medians(
                options.rounds, {name: partial(run, each, options.seconds) for name, each in systems.items()}
            )
            other = f"etcd {Etcd.version()}: {got['etcd']:{form}}" if "etcd" in got else "etcd: skipped"
            is_met = sign * got["aegis"] >= sign * got["etcd"] if "etcd" in got else None
            rows.append(Row(figure, f"{got['aegis']:{form}}", other, "as good as etcd", is_met))
    return rows


async def burst(is_semaphore: bool) -> float:
    """Return the CPU seconds until all tasks hold a slot of one new semaphore, or each its own lock."""
    all_inside, inside_at = asyncio.Barrier(BURST_TASKS), []

    async def work(number: int) -> None:
        """Hold a slot until all tasks have one."""
        async with db.semaphore("pool", BURST_TASKS) if is_semaphore else db.lock(f"own{number}"):
            inside_at.append(time.process_time())
            await all_inside.wait()

    async with aegis.open() as db, db.lock("warm-up"):
        began = time.process_time()
        await asyncio.gather(*map(work, range(BURST_TASKS)))
    return max(inside_at) - began


async def measure_burst(options: argparse.Namespace, directory: Path) -> list[Row]:
    """Compare a burst on a semaphore with as many separate locks."""
    got = await medians(options.rounds, {"semaphore": partial(burst, True), "locks": partial(burst, False)})
    figure, other = f"CPU seconds of a burst of {BURST_TASKS:,} on a semaphore", f"separate locks: {got['locks']:.2f}"
    return [Row(figure, f"{got['semaphore']:.2f}", other, "at most 3 times", got["semaphore"] <= 3 * got["locks"])]


# --- failover and expiry ---


async def load_through_failover(cluster: LocalProcesses, seconds: float, has_begun: asyncio.Event) -> None:
    """Write at full speed, and kill the leader halfway. The load generator is restarted at the new leader."""

    def load(duration: float) -> None:
        """Run the load generator on the running nodes."""
        cluster.wait_leader()
        endpoints = tuple(node.client_address for node in cluster.nodes.values() if node.is_running)
        measure(KvBench(local=0, endpoints=endpoints, seconds=duration, warmup_seconds=0.0), None)

    first = asyncio.create_task(asyncio.to_thread(load, seconds))
    await asyncio.wait_for(has_begun.wait(), START_SECONDS_MAX)
    await asyncio.sleep(seconds / 2)
    say("  killing the leader, which also ends the first load generator")
    cluster.nodes[await asyncio.to_thread(cluster.wait_leader)].kill()
    try:
        await first
    except AegisError:
        await asyncio.to_thread(load, seconds / 2)


async def measure_failover(options: argparse.Namespace, directory: Path) -> list[Row]:
    """Follow all writes with one watcher. Each write has a revision, so a gap or a repeat shows."""
    figure, seconds, count = f"One watcher, {options.follow:g} s of writes with a failover", options.follow, 0
    has_begun = asyncio.Event()

    async def follow(changes: AsyncIterator[Any]) -> None:
        """Count the changes up to the last key."""
        nonlocal count
        first = (await anext(changes)).revision
        has_begun.set()
        async for change in changes:
            count += 1
            if change.revision != first + count:
                raise SystemExit(f"the watcher got revision {change.revision} after {first + count - 1}")
            if change.key == b"last":
                return

    with nodes(directory / "failover") as cluster:
        async with aegis.connect(cluster.url) as db, db.watch() as changes:
            following = asyncio.create_task(follow(changes))
            await load_through_failover(cluster, seconds, has_begun)
            await db.put("last", "")
            try:
                await following
            except Compacted:
                return [Row(figure, f"Compacted after {count:,} events", "", "keeps up", False)]
    return [Row(figure, f"{count / seconds:,.0f} events a second, none missed", "", "keeps up", True)]


async def put_expiring(db: aegis.Client, due: float) -> None:
    """Write the keys that expire at the monotonic time `due`."""
    for first in range(0, EXPIRING_KEYS, BATCH_KEYS):
        batch, ttl = db.batch(), due - time.monotonic()
        if ttl < 0.01:
            raise SystemExit("the keys began to expire before all were written: run it again on a quiet machine")
        for number in range(first, first + BATCH_KEYS):
            batch.put(f"token/{number}", VALUE, ttl=ttl)
        await batch.commit()


async def measure_expiry(options: argparse.Namespace, directory: Path) -> list[Row]:
    """Let many keys expire within one moment, and count the elections until they are gone."""
    with nodes(directory / "expiry") as cluster:
        async with aegis.connect(cluster.url) as db:
            began = time.monotonic()
            await put_expiring(db, began + 3600)
            due = time.monotonic() + 2 * (time.monotonic() - began)  # the second pass has twice the time of the first
            await put_expiring(db, due)
            terms = cluster.terms()
            await asyncio.sleep(due - time.monotonic())

            async def are_gone() -> bool:
                """Return whether all keys have expired."""
                return not await db.count()

            await wait_until(are_gone, interval=0.02)
            seconds, elections = time.monotonic() - due, sum(cluster.terms().values()) - sum(terms.values())
    ours = f"gone after {seconds:.1f} s, {elections} elections"
    return [Row(f"{EXPIRING_KEYS:,} keys expire at once", ours, "", "no election", not elections)]


PARTS = {
    "writes": measure_writes,
    "clients": measure_clients,
    "burst": measure_burst,
    "failover": measure_failover,
    "expiry": measure_expiry,
}


def main() -> None:
    """Run the chosen parts, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", type=lambda text: text.split(","), default=[*PARTS])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=2.0, help="the length of one round")
    parser.add_argument("--follow", type=float, default=60.0, help="the length of the part failover, in seconds")
    parser.add_argument("--before", default="6b86c63", help="the commit whose writes are the baseline")
    parser.add_argument("--data", type=Path, help="a directory on the disk to measure")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"--parts {','.join(sorted(unknown))}: choose among {', '.join(PARTS)}")
    if min(options.rounds, options.seconds, options.follow) <= 0:
        parser.error("--rounds, --seconds and --follow must be above zero")
    rows: list[Row] = []
    with tempfile.TemporaryDirectory(prefix="aegis-coordination-", dir=options.data) as directory:
        for part in options.parts:
            say(part)
            rows += asyncio.run(PARTS[part](options, Path(directory)))
    print("| Figure | aegis | Compared with | Target | Met |\n| --- | --- | --- | --- | --- |")
    for *cells, is_met in rows:
        print(f"| {' | '.join(cells)} | {'' if is_met is None else 'yes' if is_met else 'no'} |")


if __name__ == "__main__":
    main()
