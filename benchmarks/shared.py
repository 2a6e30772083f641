"""Compare a shared directory with SQLite (WAL, synchronous=FULL), in processes that each make one call at a time.

Prints the medians of the rounds as Markdown tables. Values have 256 bytes, and keys are chosen at random.

    python benchmarks/shared.py
    python benchmarks/shared.py --parts pauses --stores disk --keys 10000 --rounds 5
    python benchmarks/shared.py --parts rates --loads repeat --stores memory --processes 2

rates: durable writes, reads that ask the node as a first read does, and repeated reads of unchanged keys. The
contenders take turns, each with a new directory in every round.
pauses: the longest write of the surviving processes, when one of the writers or the node is killed with SIGKILL.
"""

import argparse
import json
import multiprocessing
import os
import platform
import signal
import sqlite3
import sys
import tempfile
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from statistics import median
from typing import NamedTuple

from helpers.embedded_loads import REPLACE, SELECT, VALUE, WARM_UP_SHARE, grow_wal, open_sqlite

from aegis_replication import sync

SQLITE, STORES = "SQLite", ["memory", "disk"]
LOADS = {"write": "durable writes", "read": "reads", "repeat": "repeated reads"}
VICTIMS = ["worker", "node"]
RATE_KEYS = 10_000
BATCH_KEYS = 1000
CALL_SECONDS_MAX = 300.0  # also SQLite's busy timeout: a pause is measured, and never ends a call
KILL_SHARE = 1 / 3  # of a sample passes before the kill

Samples = dict[str, dict[str, list[float]]]  # by row and figure


class Sample(NamedTuple):
    """The figures of all surviving processes together."""

    per_second: float
    p99_ms: float
    p999_ms: float
    longest_ms: float


def key_of(number: int) -> bytes:
    """Return one of the stored keys."""
    return b"key-%08d" % number


def open_shared(directory: Path, store: str) -> sync.Database:
    """Return the shared database, not yet started."""
    return sync.open(directory, shared=True, store=store, timeout=CALL_SECONDS_MAX)


@contextmanager
def filled(contender: str, keys: int, parent: str | None) -> Iterator[Path]:
    """Yield a new directory with `keys` keys. This process stays connected, so a node outlives the workers."""
    with tempfile.TemporaryDirectory(prefix="shared-", dir=parent) as name, ExitStack() as stack:
        if contender == SQLITE:
            grow_wal(stack.enter_context(open_sqlite(Path(name), [*map(key_of, range(keys))])))
        else:
            db = stack.enter_context(open_shared(Path(name), contender))
            for first in range(0, keys, BATCH_KEYS):
                batch = db.batch()
                for number in range(first, min(first + BATCH_KEYS, keys)):
                    batch.put(key_of(number), VALUE)
                batch.commit()
            stack.callback(db.get, key_of(0))  # reconnects after a kill, so that closing waits for the node's end
        yield Path(name)


@contextmanager
def calls_of(contender: str, directory: Path, random: Random) -> Iterator[dict[str, Callable[[bytes], object]]]:
    """Connect, and yield the call of each load. Values differ, because SQLite doesn't flush an unchanged page."""
    value = partial(random.randbytes, len(VALUE))
    if contender == SQLITE:
        with closing(sqlite3.connect(directory / "items.db", CALL_SECONDS_MAX, isolation_level=None)) as connection:
            connection.execute("PRAGMA synchronous = FULL")
            yield {
                "write": lambda key: connection.execute(REPLACE, (key, value())),
                "read": lambda key: connection.execute(SELECT, (key,)).fetchone()[0],
                "repeat": lambda key: connection.execute(SELECT, (key,)).fetchone()[0],
            }
    else:
        with open_shared(directory, contender) as db:
            yield {
                "write": lambda key: db.put(key, value()),
                "read": lambda key: db.get(key, consistency="quorum").value,
                "repeat": lambda key: db.get(key).value,
            }


def work(parent: Connection, contender: str, directory: Path, keys: int) -> None:
    """Run each sample that `parent` asks for. Answer with the calls that ended in time, and all durations.

    A sample of 0 seconds makes the call on every key instead.
    """
    random, clock = Random(), time.perf_counter
    with calls_of(contender, directory, random) as calls:
        parent.send("ready")
        while order := parent.recv():
            load, seconds = order
            if not seconds:  # twice, because a client keeps no result of its first reads
                for number in range(2 * keys):
                    calls[load](key_of(number % keys))
                parent.send("ready")
                continue
            call, durations, now = calls[load], array("d"), clock()
            start = now + WARM_UP_SHARE * seconds
            while now < start + seconds:
                key, began = key_of(random.randrange(keys)), clock()
                call(key)
                if (now := clock()) >= start:
                    durations.append(now - began)
            parent.send((len(durations) - 1, durations))


class Workers:
    """The processes that make the calls on one directory."""

    def __init__(self, contender: str, directory: Path, keys: int, options: argparse.Namespace) -> None:
        self._arguments, self._directory, self._options = (contender, directory, keys), directory, options
        self._running: dict[Connection, multiprocessing.process.BaseProcess] = {}

    def sample(self, load: str, victim: str = "") -> Sample:
        """Run `load` in all processes, and kill `victim` meanwhile if one is given."""
        seconds = self._options.seconds
        self._start_missing()
        if load == "repeat":
            for pipe in self._running:
                pipe.send((load, 0))
            for pipe in self._running:
                pipe.recv()
        for pipe in self._running:
            pipe.send((load, seconds))
        if victim:
            time.sleep((WARM_UP_SHARE + KILL_SHARE) * seconds)
            self._kill(victim)
        answers = [pipe.recv() for pipe in self._running]
        durations = sorted(each for _, part in answers for each in part)
        per_second = sum(count for count, _ in answers) / seconds
        return Sample(per_second, *(1e3 * durations[int(share * (len(durations) - 1))] for share in (0.99, 0.999, 1)))

    def close(self) -> None:
        """End all processes."""
        while self._running:
            self._kill("worker")

    def _start_missing(self) -> None:
        """Start processes until there are enough, and wait until they are connected."""
        context, started = multiprocessing.get_context("spawn"), []
        while len(self._running) < self._options.processes:
            near, far = context.Pipe()
            with far:
                self._running[near] = context.Process(target=work, args=(far, *self._arguments))
                self._running[near].start()
            started.append(near)
        for pipe in started:
            pipe.recv()

    def _kill(self, victim: str) -> None:
        """Send SIGKILL to the node, or to one of the workers."""
        if victim == "node":
            os.kill(int((self._directory / "lock").read_text().split()[0]), signal.SIGKILL)
            return
        pipe, process = self._running.popitem()
        process.kill()
        process.join()
        pipe.close()


def measure_rates(options: argparse.Namespace) -> Samples:
    """Return the samples of each load and contender."""
    samples: Samples = defaultdict(lambda: defaultdict(list))
    for number in range(1, options.rounds + 1):
        for contender in (SQLITE, *options.stores):
            name = SQLITE if contender == SQLITE else f"aegis, {contender} store"
            print(f"rates, round {number} of {options.rounds}: {name}", file=sys.stderr)
            with (
                filled(contender, RATE_KEYS, options.data) as directory,
                closing(Workers(contender, directory, RATE_KEYS, options)) as workers,
            ):
                for load in options.loads:
                    for figure, value in workers.sample(load)._asdict().items():
                        samples[f"{LOADS[load]} | {name}"][figure].append(value)
    return dict(sorted(samples.items(), key=lambda row: row[0].partition("|")[0]))


def measure_pauses(options: argparse.Namespace) -> Samples:
    """Return the longest writes, in milliseconds, for each store, size and victim."""
    samples: Samples = defaultdict(lambda: defaultdict(list))
    for store in options.stores:
        for keys in options.keys:
            print(f"pauses: filling the {store} store with {keys:,} keys", file=sys.stderr)
            with (
                filled(store, keys, options.data) as directory,
                closing(Workers(store, directory, keys, options)) as workers,
            ):
                for number in range(1, options.rounds + 1):
                    for victim in VICTIMS:
                        print(f"pauses, round {number} of {options.rounds}: killing a {victim}", file=sys.stderr)
                        samples[f"{store} | {keys:,}"][victim].append(workers.sample("write", victim).longest_ms)
    return samples


def markdown(parts: dict[str, Samples], options: argparse.Namespace) -> Iterator[str]:
    """Yield the lines of the tables, and of the notes."""
    if "rates" in parts:
        yield f"| Load, on {RATE_KEYS:,} keys | Database | Calls per second | p99, ms | p99.9, ms | Longest call, ms |"
        yield "| --- | --- | ---: | ---: | ---: | ---: |"
        for row, figures in parts["rates"].items():
            rate, p99, p999, longest = (median(figures[name]) for name in Sample._fields)
            yield f"| {row} | {rate:,.0f} | {p99:,.2f} | {p999:,.2f} | {longest:,.1f} |"
        yield ""
    if "pauses" in parts:
        yield "| Store | Keys | Pause if a worker is killed, ms | Pause if the node is killed, ms |"
        yield "| --- | ---: | ---: | ---: |"
        for row, figures in parts["pauses"].items():
            cells = (f"{median(figures[victim]):,.0f} ({max(figures[victim]):,.0f})" for victim in VICTIMS)
            yield f"| {row} | {' | '.join(cells)} |"
        yield "\nA pause is the longest write of any surviving process; the longest of all rounds is in parentheses.\n"
    yield (
        f"{options.processes} processes, each with one blocking call at a time; {len(VALUE)}-byte values; median of "
        f"{options.rounds} × {options.seconds:g} s on {os.cpu_count()} cores ({platform.machine()}). Python "
        f"{platform.python_version()}; SQLite {sqlite3.sqlite_version} with WAL, synchronous=FULL and a busy timeout."
    )


PARTS = {"rates": measure_rates, "pauses": measure_pauses}


def main() -> None:
    """Measure, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="default: all")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS), help="for rates; default: all")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES, help="default: both")
    parser.add_argument("--keys", nargs="+", type=int, default=[10_000, 1_000_000], help="for pauses (10000 1000000)")
    parser.add_argument("--processes", type=int, default=8, help="processes that make calls (8)")
    parser.add_argument("--rounds", type=int, default=3, help="samples of each figure (3)")
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each sample (3)")
    parser.add_argument("--data", help="where the databases are created; must be on a disk")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save all samples")
    options = parser.parse_args()
    if options.rounds < 1 or options.processes < 2 or min(options.keys) < 1 or not options.seconds >= 0.1:
        parser.error("give at least 1 round, 2 processes, 1 key and 0.1 seconds")
    if options.data and not Path(options.data).is_dir():
        parser.error(f"--data {options.data}: no such directory")
    if "disk" in options.stores and not find_spec("rocksdict"):
        parser.error("the disk store needs rocksdict: install the extra disk, or give --stores memory")
    try:
        parts = {name: measure(options) for name, measure in PARTS.items() if name in options.parts}
    except EOFError:
        sys.exit("a worker failed with the error above")
    print(*markdown(parts, options), sep="\n")
    if options.json:
        options.json.write_text(json.dumps(parts, indent=1) + "\n")


if __name__ == "__main__":
    main()
