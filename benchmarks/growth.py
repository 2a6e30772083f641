"""The CPU time of public calls at a usual size and at ten times it, and which of them grow faster than their job.

    python benchmarks/growth.py [--setups memory disk shards libraries] [--only TEXT] [--size 100] [--all] [-o json]

With size n, a database holds 10 n each of keys, records, jobs and instances, and n / 10 users and queues. A placement
has n / 5 nodes, and a map has n partitions or shards. A call's job grows tenfold if its name contains "n" or "all", and
otherwise stays the same. A call is flagged if its time grows over 2.5 times as much as its job.

The client and one node share this process, so the times include both. `shards` are four hash shards in memory. Each
time is the lowest of several calls, and the two sizes take turns. Indexes, coordination and CRDTs have their own
benchmarks; changes of members and shards aren't measured here.
"""

import argparse
import asyncio
import logging
import sys
import tempfile
import time
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable
from itertools import count
from pathlib import Path
from typing import Any, TypeAlias

import aegis_replication as aegis
from aegis_replication import partition, shard
from aegis_replication.cli.output import print_rows
from aegis_replication.hash import ALGORITHMS, Node

SETUPS: dict[str, dict[str, Any]] = {
    "memory": {"store": "memory"},
    "disk": {"store": "disk"},
    "shards": {"store": "memory", "shards": 4},
}
FACTOR = 10
TOLERANCE = 2.5
CALLS_MAX = 20
CALL_SECONDS = 0.05  # after this much CPU time and two calls, a call isn't repeated
VALUE = bytes(100)

Calls: TypeAlias = dict[str, Callable[[], Any]]
"""Functions by name. Each may return an awaitable or an async iterable, and leaves the data at about its size."""


@dataclass
class Person:
    """A record of a collection."""

    name: str
    age: int


class Ledger(aegis.StateMachine):
    """A replicated class with each kind of container."""

    balances: dict[int, int] = {}  # noqa: RUF012 - each instance gets a copy
    entries: list[int] = []  # noqa: RUF012
    members: set[int] = set()  # noqa: RUF012

    @aegis.command
    def add(self, first: int, amount: int) -> None:
        """Add `amount` numbers to each container."""
        for number in range(first, first + amount):
            self.balances[number] = number
            self.entries.append(number)
            self.members.add(number)

    @aegis.command
    def renew(self, number: int) -> None:
        """Remove a key from the dict, and add it again."""
        self.balances[number] = self.balances.pop(number)

    @aegis.command
    def append(self, number: int) -> None:
        """Add a number to the list."""
        self.entries.append(number)

    @aegis.command
    def join(self, number: int) -> None:
        """Add a number to the set."""
        self.members.add(number)

    @aegis.query
    def balance(self, number: int) -> int:
        """Return one balance."""
        return self.balances[number]


async def in_order(*steps: Callable[[], Any]) -> None:
    """Call each function, and await or exhaust its result."""
    for step in steps:
        if isawaitable(result := step()):
            await result
        elif isinstance(result, AsyncIterable):
            async for _ in result:
                pass


async def concurrently(call: Callable[[Any], Awaitable[Any]], arguments: Iterable[Any]) -> None:
    """Call a function with each argument, 1,000 at a time."""
    listed = [*arguments]
    for first in range(0, len(listed), 1000):
        await asyncio.gather(*map(call, listed[first : first + 1000]))


def reads(name: str, source: Any, keys: list[str]) -> Calls:
    """Return the reads that clients, snapshots and collections have in common."""
    return {
        f"{name}.get": lambda: source.get(keys[0]),
        f"{name}.get_many of n": lambda: source.get_many(keys),
        f"{name}.list of 20": lambda: source.list(prefix="k/", limit=20),
        f"{name}.list of 20, reversed": lambda: source.list(prefix="k/", limit=20, reverse=True),
        f"{name}.scan of 20": lambda: source.scan(prefix="k/", max_items=20),
        f"{name}.scan of all": lambda: source.scan(prefix="k/"),
        f"{name}.count of 10": lambda: source.count(prefix=keys[0][:-1]),
        f"{name}.count of all": lambda: source.count(prefix="k/"),
    }


def writes(name: str, target: Any, keys: list[str], value: object) -> Calls:
    """Return the writes that clients and collections have in common."""
    put = partial(target.put, "one", value)
    return {
        f"{name}.put": put,
        f"{name}.put, n at once": lambda: concurrently(lambda key: target.put(key, value), keys),
        f"{name}.put with a ttl, touch": lambda: in_order(lambda: put(ttl=600), lambda: target.touch("one", 600)),
        f"{name}.cas": lambda: target.cas(keys[0], value, expect=value),
        f"{name}.put, delete": lambda: in_order(put, lambda: target.delete("one")),
        f"{name}.put, take": lambda: in_order(put, lambda: target.take("one")),
        f"{name}.put, delete_range": lambda: in_order(put, lambda: target.delete_range(prefix="one")),
    }


def batches(db: aegis.Client, keys: list[str]) -> Calls:
    """Return batches with operations on each key."""

    async def commit(add: Callable[[Any, str], object]) -> None:
        batch = db.batch()
        for key in keys:
            add(batch, key)
        if not await batch.commit():
            raise ValueError("a batch has failed")

    operations = {
        "require, put": lambda batch, key: batch.require(key, expect=VALUE).put(key, VALUE),
        "delete, put": lambda batch, key: batch.delete(key).put(key, VALUE),
        "delete_prefix, put": lambda batch, key: batch.delete_prefix(key).put(key, VALUE),
        "increment": lambda batch, key: batch.increment(f"sum/{key}"),
        "increment with a ttl": lambda batch, key: batch.increment(f"rate/{key}", ttl=600),
    }
    return {f"batch of n {name}": partial(commit, add) for name, add in operations.items()}


def transactions(db: aegis.Client, keys: list[str]) -> Calls:
    """Return transactions that make one call for each key, and then write it."""

    async def work(call: Callable[[Any, str], Awaitable[object]], chosen: list[str], tx: aegis.Transaction) -> None:
        for key in chosen:
            await call(tx, key)
            await tx.put(key, VALUE)

    calls = {
        "get": lambda tx, key: tx.get(key),
        "delete": lambda tx, key: tx.delete(key),
        "increment": lambda tx, key: tx.increment(f"sum/{key}"),
        "list": lambda tx, key: tx.list(prefix=key),
        "count": lambda tx, key: tx.count(prefix=key),
        "delete_range": lambda tx, key: tx.delete_range(prefix=key),
    }
    return {
        f"transact of {amount} {name}, put": partial(db.transact, partial(work, call, chosen))
        for name, call in calls.items()
        for amount, chosen in (("2", keys[:2]), ("n", keys))
    }


async def queues(db: aegis.Client, size: int) -> Calls:
    """Fill queues, and return their calls."""
    queue, spare = db.queue("full", int, visibility=600), db.queue("spare", int, visibility=600)
    await concurrently(queue.put, range(10 * size))
    await concurrently(lambda number: db.queue(f"q{number}", int).put(0), range(size // 10))
    finished, last = await queue.put(0), await queue.put(0)
    await queue.cancel(finished)
    fill = partial(concurrently, spare.put, range(size))

    async def end(source: Any, method: str, *arguments: object) -> None:
        await getattr(await source.get(), method)(*arguments)

    async def ack_together() -> None:
        jobs = await asyncio.gather(*(spare.get() for _ in range(size)))
        async with db.transaction() as tx:
            for job in jobs:
                await spare.within(tx).ack(job)

    bury = partial(concurrently, lambda _: end(spare, "bury", "failed"), range(size))
    return {
        "queue.put, get, ack": lambda: in_order(lambda: queue.put(0), lambda: end(queue, "ack")),
        "queue.get, retry": lambda: end(queue, "retry"),
        "queue.get, postpone": lambda: end(queue, "postpone", 600),
        "queue.get, extend": lambda: end(queue, "extend"),
        "queue.put with an id, cancel": lambda: in_order(lambda: queue.put(0, id="a"), lambda: queue.cancel("a")),
        "queue.find": lambda: queue.find(last),
        "queue.find of a finished job": lambda: queue.find(finished),
        "queue.stats": queue.stats,
        "queue.list_jobs of 20": lambda: queue.list_jobs(limit=20),
        "queue.list_jobs of 20 waiting": lambda: queue.list_jobs(state="waiting", limit=20),
        "queue.jobs that are claimed": lambda: queue.jobs(state="claimed"),
        "queue.jobs of all": queue.jobs,
        "queue: n acks in a transaction": lambda: in_order(fill, ack_together),
        "queue: n bury, retry_dead, clear": lambda: in_order(fill, bury, spare.retry_dead, spare.clear),
        "queue: n bury, dead_letters, purge_dead": lambda: in_order(fill, bury, spare.dead_letters, spare.purge_dead),
        "db.queues of all": db.queues,
    }


async def classes(db: aegis.Client, size: int) -> Calls:
    """Create many small instances and one with 100 n numbers in each container, and return their calls."""
    await concurrently(lambda number: db.instance(Ledger, str(number)).add(0, 1), range(10 * size))
    large, small, numbers = db.machine(Ledger), db.instance(Ledger, "0"), count(100 * size)
    await large.add(0, 100 * size)
    delete = partial(db.delete_instance, Ledger, "0")
    return {
        "class: command on a list": lambda: large.append(0),
        "class: command on a set": lambda: large.join(next(numbers)),
        "class: command on a dict": lambda: large.renew(5),
        "class: query": lambda: large.balance(5),
        "instance: command": lambda: small.renew(0),
        "instance: query": lambda: small.balance(0),
        "instance: delete, command that adds n": lambda: in_order(delete, lambda: small.add(0, size)),
        "db.instances of all": lambda: db.instances(Ledger),
    }


async def users(db: aegis.Client, size: int) -> Calls:
    """Add users, and return the calls that manage them."""
    for number in range(size // 10):
        await db.add_user(f"user{number}", "admin")
    add, remove = partial(db.add_user, "guest"), partial(db.remove_user, "guest")
    grant, revoke = (partial(call, "guest", "admin") for call in (db.grant_role, db.revoke_role))
    return {
        "db.get with users": lambda: db.get("one"),
        "db.users of all": db.users,
        "user: add, token, roles, remove": lambda: in_order(add, lambda: db.add_token("guest"), grant, revoke, remove),
    }


async def database_calls(setup: str, size: int) -> AsyncIterator[Calls]:
    """Open and fill a database, and yield its calls in groups. A group is valid until the next is requested."""
    stored = [f"k/{number:07}" for number in range(10 * size)]
    keys, person = stored[:size], Person("name", 30)
    with tempfile.TemporaryDirectory(prefix="aegis-growth-") as directory:
        async with aegis.open(Path(directory, "data"), machines=[Ledger], timeout=600, **SETUPS[setup]) as db:
            people = db.collection("people/", Person)
            await concurrently(lambda key: db.put(key, VALUE), stored)
            await concurrently(lambda key: people.put(key, person), stored)
            yield reads("db", db, keys) | writes("db", db, keys, VALUE) | {"db.increment": lambda: db.increment("sum")}
            yield reads("collection", people, keys) | writes("collection", people, keys, person)
            yield batches(db, keys) | transactions(db, keys)
            yield await queues(db, size)
            yield await classes(db, size)

            async def open_snapshot() -> None:
                async with db.snapshot():
                    pass

            async with db.snapshot() as snapshot:
                await concurrently(db.delete, keys)
                yield reads("snapshot", snapshot, keys) | {"db.snapshot": open_snapshot}
            plain = (db.status, db.members, db.shard_map, db.cluster_settings, db.unsettled_transactions)
            yield {f"db.{call.__name__}": call for call in plain}
            yield {"db.backup of all": lambda: db.backup(Path(directory, "backup"), overwrite=True)}
            yield await users(db, size)


def placement_calls(algorithm: str, size: int) -> Calls:
    """Return the calls of one hash algorithm. Lookups use 20 keys, because their cost depends on the key."""
    nodes = [Node(f"n{number}", labels={"zone": f"z{number % 3}"}) for number in range(size // 5)]
    kind, keys = ALGORITHMS[algorithm], [*map(str, range(20))]
    placement, smaller = kind(nodes=nodes), kind(nodes=nodes[:-1])

    def change() -> None:
        changed = placement.copy()
        changed.remove_node(nodes[-1].id)
        changed.add_node("new")
        changed.get_node("key")

    calls = {
        "get_node": lambda: [*map(placement.get_node, keys)],
        "get_many": lambda: placement.get_many(keys),
        "get_nodes": lambda: [placement.get_nodes(key, 3) for key in keys],
        "get_nodes, 3 in 3 zones": lambda: [placement.get_nodes(key, 3, ["zone"]) for key in keys],
        "get_nodes, 5 in 3 zones": lambda: [placement.get_nodes(key, 5, ["zone"]) for key in keys],
        "explain": lambda: placement.explain("key"),
        "change a table of n": change,
        "to_bytes, from_bytes of n": lambda: kind.from_bytes(placement.to_bytes()).get_node("key"),
        "stats of n": lambda: placement.stats(sample_count=256),
        "diff of n": lambda: placement.diff(smaller, sample_count=256),
    }
    return {f"{algorithm}: {name}": call for name, call in calls.items()}


async def library_calls(size: int) -> AsyncIterator[Calls]:
    """Yield the calls of the packages hash, partition and shard."""
    for algorithm in ALGORITHMS:
        yield placement_calls(algorithm, size)
    hashed = partition.PartitionMap(partition.HashStrategy(partitions=size))
    ranged = partition.PartitionMap(partition.RangeStrategy(bounds=range(size)))
    nodes = [f"n{number}" for number in range(6)]
    shards, states = shard.place("hash", size, nodes), dict.fromkeys(nodes, "up")
    ordered = shard.ShardMap("range", shards)
    yield {
        "partition_for_key, hashed": lambda: hashed.partition_for_key("key"),
        "partition_for_key, ranges": lambda: ranged.partition_for_key(5),
        "partitions_for_scan": lambda: ranged.partitions_for_scan(3, 6),
        "partition: split, merge in a map of n": lambda: hashed.split_evenly(0).merge(0),
        "partition: to_bytes, from_bytes of n": lambda: partition.PartitionMap.from_bytes(ranged.to_bytes()),
        "shard: route_read, route_write": lambda: (shards.route_read("key", near="n1"), shards.route_write("key")),
        "shard: route_range": lambda: ordered.route_range("key1", "key2"),
        "shard: with_newer of n": lambda: shards.with_newer(shards),
        "shard: place n": lambda: shard.place("hash", size, nodes),
        "shard: plan n at rest": lambda: shard.plan(shards, states),
        "shard: plan n with a new node": lambda: shard.plan(shards, states | {"new": "up"}),
        "shard: plan n with a lost node": lambda: shard.plan(shards, states | {"n0": "lost"}),
    }


async def cpu_ms(*calls: Callable[[], Any]) -> list[float]:
    """Make the calls in turns, and return the lowest CPU time of each."""
    times: list[list[float]] = [[] for _ in calls]
    while len(times[0]) < 2 or (len(times[0]) < CALLS_MAX and sum(map(sum, times)) < CALL_SECONDS):
        for call, own in zip(calls, times):
            began = time.process_time()
            await in_order(call)
            own.append(time.process_time() - began)
    return [1000 * min(own) for own in times]


async def measure(setup: str, size: int, only: str) -> dict[str, list[float]]:
    """Return the times at both sizes of each call whose name contains `only`."""
    print(f"measuring {setup}", file=sys.stderr)
    groups, times = library_calls if setup == "libraries" else partial(database_calls, setup), {}
    async with aclosing(groups(size)) as usual_groups, aclosing(groups(FACTOR * size)) as large_groups:
        async for usual in usual_groups:
            large = await anext(large_groups)
            times |= {name: await cpu_ms(usual[name], large[name]) for name in usual if only in name}
    return times


def main() -> None:
    """Measure as the command line says, and print the flagged calls."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--setups", nargs="+", choices=[*SETUPS, "libraries"], default=[*SETUPS, "libraries"])
    parser.add_argument("--only", default="", metavar="TEXT", help="measure the calls whose name contains this")
    parser.add_argument("--size", type=int, default=100)
    parser.add_argument("--all", action="store_true", help="also print the calls that aren't flagged")
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    if not 30 <= options.size <= 150:
        parser.error("--size must be 30 to 150, so that ten times the size fits into a transaction")
    logging.getLogger("aegis").setLevel(logging.CRITICAL)  # each dead letter is logged
    rows = []
    for setup in options.setups:
        for name, (usual, large) in asyncio.run(measure(setup, options.size, options.only)).items():
            growth, job = large / usual, FACTOR if {"n", "all"} & {*name.split()} else 1
            rows.append(
                {"setup": setup, "call": name, "usual_ms": round(usual, 3), "large_ms": round(large, 3)}
                | {"growth": round(growth, 1), "job": job, "flagged": growth > TOLERANCE * job}
            )
    flagged = [row for row in rows if row["flagged"]]
    print_rows(rows if options.all else flagged, options.output)
    print(f"{len(flagged)} of {len(rows)} calls grow faster than their job", file=sys.stderr)


if __name__ == "__main__":
    main()
