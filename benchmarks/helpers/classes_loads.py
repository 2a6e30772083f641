"""The replicated classes of classes.py, and its measuring process.

Each line of the input is a request in JSON, and is answered by a line of output. The loads use only the public API of
aegis_replication, so that they also run with older checkouts.
"""

import asyncio
import json
import os
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from itertools import count, takewhile
from typing import Any, NamedTuple

import aegis_replication as aegis
from aegis_replication import sync
from helpers.embedded_loads import KEYS, VALUE, WARM_UP_SHARE, Shelf, Stopwatch, timed

CALLERS = 64
INSTANCES = 1_000
ITEMS = 10_000  # of the dict and the list
COMPUTE_SECONDS = 0.0003
ITEM_BYTES = 1024  # of each value in the large instance
ITEMS_PER_MIB = 2**20 // ITEM_BYTES
ITEMS_PER_CALL = 128

Call = Callable[[int], Awaitable[object]]  # makes the call with this number


class Account(aegis.StateMachine):
    """A small instance."""

    balance: int = 0

    @aegis.command
    def deposit(self, amount: int) -> int:
        """Add to the balance, and return it."""
        self.balance += amount
        return self.balance

    @aegis.command
    def compute(self, seconds: float) -> None:
        """Use CPU time, and change the balance."""
        end = time.thread_time() + seconds
        while time.thread_time() < end:
            pass
        self.balance += 1


class Ledger(aegis.StateMachine):
    """A large instance. Each load uses one of its attributes."""

    counts: dict[int, int] = {}  # noqa: RUF012 - each instance gets a copy
    events: list[int] = []  # noqa: RUF012
    blobs: dict[int, bytes] = {}  # noqa: RUF012

    @aegis.command
    def increment(self, keys: list[int]) -> None:
        """Add one to each count."""
        for key in keys:
            self.counts[key] = self.counts.get(key, 0) + 1

    @aegis.command
    def append(self, events: list[int]) -> None:
        """Add events. The list stays within 1 % of ITEMS, so that a faster version doesn't get a longer one."""
        if len(self.events) >= 1.01 * ITEMS:
            del self.events[ITEMS:]
        self.events += events

    @aegis.command
    def store(self, first: int, blobs: list[bytes]) -> None:
        """Store values under consecutive keys."""
        self.blobs.update(enumerate(blobs, first))


async def run_calls(call: Call, numbers: Iterator[int], callers: int = CALLERS) -> int:
    """Make a call for each number, `callers` at a time, and return how many there were."""

    async def keep_calling() -> int:
        return len([await call(number) for number in numbers])

    return sum(await asyncio.gather(*(keep_calling() for _ in range(callers))))


async def run_for(call: Call, seconds: float) -> dict[str, float]:
    """Make calls for `seconds`, and return their number and rate."""
    began = time.perf_counter()
    calls = await run_calls(call, takewhile(lambda _: time.perf_counter() - began < seconds, count()))
    return {"calls": calls, "per_second": calls / (time.perf_counter() - began)}


# --- on three nodes: each load stores its data, and returns its call ---


async def small_instances(db: aegis.Client) -> Call:
    """Call the instances in turn."""
    accounts = [db.instance(Account, f"account-{number}") for number in range(INSTANCES)]
    await run_calls(lambda number: accounts[number].deposit(1), iter(range(INSTANCES)))
    return lambda number: accounts[number % INSTANCES].deposit(1)


async def dict_key(db: aegis.Client) -> Call:
    """Change one key of a large dict."""
    ledger = db.instance(Ledger, "dict")
    await ledger.increment(list(range(ITEMS)))
    return lambda number: ledger.increment([number % ITEMS])


async def computation(db: aegis.Client) -> Call:
    """Compute in a small instance."""
    account = db.instance(Account, "busy")
    return lambda _: account.compute(COMPUTE_SECONDS)


async def list_append(db: aegis.Client) -> Call:
    """Append to a large list."""
    ledger = db.instance(Ledger, "list")
    await ledger.append(list(range(ITEMS)))
    return lambda number: ledger.append([number])


async def plain_put(db: aegis.Client) -> Call:
    """Write ordinary keys."""
    return lambda number: db.put(KEYS[number % len(KEYS)], VALUE)


# --- on three nodes, for their memory ---


async def fill_many(db: aegis.Client, instances: int) -> None:
    """Create small instances."""
    await run_calls(lambda number: db.instance(Account, f"account-{number}").deposit(1), iter(range(instances)))


async def fill_large(db: aegis.Client, mib: int) -> None:
    """Fill the dict of one instance."""
    ledger = db.instance(Ledger, "large", timeout=120)
    for first in range(0, mib * ITEMS_PER_MIB, ITEMS_PER_CALL):
        await ledger.store(first, [os.urandom(ITEM_BYTES) for _ in range(ITEMS_PER_CALL)])


# --- on an embedded node: each load returns the seconds per query ---


def query_asyncio(directory: str, seconds: float, **classes: Any) -> float:
    """Query from a task on the node's event loop."""

    async def query() -> float:
        async with aegis.open(directory, **classes) as db:
            shelf = db.machine(Shelf)
            await shelf.fill(KEYS, VALUE)
            for key in (stopwatch := Stopwatch(seconds)):
                if await shelf.lookup(key) != VALUE:
                    raise ValueError("a query returned the wrong value")
            return stopwatch.per_call

    return asyncio.run(query())


def query_blocking(directory: str, seconds: float, **classes: Any) -> float:
    """Query with the blocking API."""
    with sync.open(directory, **classes) as db:
        shelf = db.machine(Shelf)
        shelf.fill(KEYS, VALUE)
        return timed(shelf.lookup, seconds, VALUE)


class Load(NamedTuple):
    """A row of a table."""

    label: str
    run: Callable[..., Any]
    classes: dict[str, Any] | None = None  # the arguments of `open`, for a query


COMMANDS = {
    "small": Load(f"A command on one of {INSTANCES:,} small instances", small_instances),
    "dict": Load(f"One key of a dict of {ITEMS:,}", dict_key),
    "compute": Load(f"A command that computes for {1000 * COMPUTE_SECONDS:g} ms", computation),
    "append": Load(f"An append to a list of {ITEMS:,}", list_append),
    "put": Load("A put, with classes installed", plain_put),
}
QUERIES = {
    "query": Load("asyncio, `machines=`", query_asyncio, {"machines": [Shelf]}),
    "query-blocking": Load("Blocking, `machines=`", query_blocking, {"machines": [Shelf]}),
    "sole-query": Load("asyncio, `state_machine=`", query_asyncio, {"state_machine": Shelf}),
    "sole-query-blocking": Load("Blocking, `state_machine=`", query_blocking, {"state_machine": Shelf}),
}
FILLS = {
    "memory-many": Load("{:,} small instances", fill_many),
    "memory-large": Load("One instance of {:,} MiB", fill_large),
}


async def serve_cluster(url: str) -> None:
    """Answer the requests for loads on a cluster. The caller reads the nodes' counters between them."""
    async with aegis.connect(url) as db:
        calls: dict[str, Call] = {}
        while line := await asyncio.to_thread(sys.stdin.readline):
            step, name, amount = json.loads(line)
            if step == "fill":
                answer = await FILLS[name].run(db, amount)
            elif step == "prepare":
                calls[name] = await COMMANDS[name].run(db)
                answer = await run_for(calls[name], WARM_UP_SHARE * amount)
            else:
                answer = await run_for(calls[name], amount)
            print(json.dumps(answer), flush=True)


def serve_queries() -> None:
    """Answer the requests for loads on an embedded node, each in a new directory below the current one."""
    for line in sys.stdin:
        _, name, seconds = json.loads(line)
        with tempfile.TemporaryDirectory(dir=".") as directory:
            print(json.dumps(QUERIES[name].run(directory, seconds, **QUERIES[name].classes)), flush=True)


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(serve_cluster(sys.argv[1]))
    else:
        serve_queries()
