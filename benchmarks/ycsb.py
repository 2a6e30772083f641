"""YCSB's core workloads on three nodes, beside three etcd members and PostgreSQL with a synchronous replica.

    python benchmarks/ycsb.py [--workloads A E] [--systems aegis etcd] [--rounds 3] [--seconds 3] [-o json]

    A  50 % reads, 50 % updates      D  95 % reads, mostly of the latest records, 5 % inserts
    B  95 % reads, 5 % updates       E  95 % scans of 1 to 100 records, 5 % inserts
    C  only reads                    F  50 % reads, 50 % reads followed by an update

The definitions are at https://github.com/brianfrankcooper/YCSB/wiki/Core-Workloads. A record has ten fields of 100
bytes and a hashed key. A read returns all fields, and an update sets one. Except in D, keys follow YCSB's scrambled
Zipfian distribution, which sends 3.8 % of all calls to one record.

All servers run on loopback, and flush each write on at least two servers. Their samples are taken in turns, and the
figures are medians. CPU time is per operation; that of the servers includes replicas and child processes.

    aegis       A record is a struct in a collection, stored as JSON, and an update is one call of `update`. Reads are
                linearizable. The store is in memory.
    etcd        A record is one value, which the caller decodes; aetcd is connected to the leader. An update is a get
                and a comparison, repeated after a conflict; in F, that get is also the workload's read. A scan is told
                a nearby end key, because etcd counts a whole range despite the limit.
    postgresql  A record is a row, and an update is one statement. Each caller has an asyncpg connection with prepared
                statements. There are two copies instead of three, and a read involves only the primary.

In A and F, one operation in 53 updates the hottest record. Such updates succeed one at a time, so they limit the rate
of a store that compares and sets. --write-all-fields shows the rate without that limit.

Deviations from YCSB:

- The callers are asyncio tasks of one Python process, and a sample lasts for a time, not a number of operations.
- Operations and values are drawn beforehand, and repeat. The distributions keep the size of the loaded data: D reads
  among that many latest records, and E starts its scans at loaded records.
- The data is loaded once, so E includes the inserts of D. A faster store has more of them.

Needs Linux, etcd on PATH, Debian's postgresql, and `make bench-peers`. As root, it runs PostgreSQL as `postgres`.
"""

import argparse
import asyncio
import gc
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from itertools import count, cycle, product
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple

from helpers.peers import HOST, Etcd
from helpers.ycsb_stores import FIELDS, Record, Store, aegis_stores, etcd_stores, postgres_stores
from transfers import Figures, measure, postgres_server
from versus_python import Started, aegis_nodes, peer_servers

from aegis_replication.cli.loops import run
from aegis_replication.cli.output import print_rows

WORKLOADS = {  # in YCSB's recommended order, with those that insert last
    "A": {"read": 50, "update": 50},
    "B": {"read": 95, "update": 5},
    "C": {"read": 100},
    "F": {"read": 50, "read and update": 50},
    "D": {"read": 95, "insert": 5},
    "E": {"scan": 95, "insert": 5},
}
STORES = {"aegis": aegis_stores, "etcd": etcd_stores, "postgresql": postgres_stores}
FIELD_BYTES = 100
SCAN_LENGTH_MAX = 100
SKEW = 0.99
SCRAMBLED_RANKS = 10**10
STEPS = 100_000
INITDB = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)


class Step(NamedTuple):
    """One operation, with the arguments of every kind."""

    kind: str
    position: int  # in the list of keys; negative positions count from the latest insert
    field: int
    length: int
    record: Record


def scrambled(number: int) -> int:
    """Return the magnitude of a number's signed 64-bit FNV-1a hash."""
    digest = 0xCBF29CE484222325
    for byte in number.to_bytes(8, "little"):
        digest = (digest ^ byte) * 0x100000001B3 % 2**64
    return min(digest, 2**64 - digest)


def key_of(number: int) -> bytes:
    """Return the key of the record with this number."""
    return b"user%d" % scrambled(number)


def zipfian(ranks: int, random: Random) -> Iterator[int]:
    """Yield numbers below `ranks`, of which 0 is the most frequent. As in YCSB, only the first two shares are exact."""
    summed, power = min(ranks, 1000), 1 - SKEW
    total = sum(rank**-SKEW for rank in range(1, summed + 1))
    total += ((ranks + 0.5) ** power - (summed + 0.5) ** power) / power  # the remaining terms, as an integral
    head = 1 + 2**-SKEW
    while True:
        if (weight := random.random() * total) < head:
            yield int(weight)
        else:
            yield min(int(random.uniform(2**power, ranks**power) ** (1 / power)), ranks - 1)


def draw_record(random: Random) -> Record:
    """Return a record of random text."""
    return [random.randbytes(FIELD_BYTES // 2).hex() for _ in range(FIELDS)]


def draw_steps(workload: str, records: int) -> list[Step]:
    """Return the operations of a workload, which are the same for all stores."""
    random, shares = Random(workload), WORKLOADS[workload]
    if workload == "D":
        positions = (-1 - rank for rank in zipfian(records, random))
    else:
        positions = (scrambled(rank) % records for rank in zipfian(SCRAMBLED_RANKS, random))
    values = cycle([draw_record(random) for _ in range(1000)])
    return [
        Step(kind, next(positions), random.randrange(FIELDS), random.randint(1, SCAN_LENGTH_MAX), next(values))
        for kind in random.choices([*shares], [*shares.values()], k=STEPS)
    ]


class System:
    """Running servers, a `Store` for each caller, and the keys whose inserts have been acknowledged."""

    def __init__(self, stores: list[Store], pids: list[int], keys: list[bytes]) -> None:
        self.stores, self.pids, self.keys = stores, pids, keys.copy()
        self.new_keys = map(key_of, count(len(keys)))

    async def load(self) -> None:
        """Insert the initial records."""
        keys = iter(self.keys)

        async def insert(store: Store) -> None:
            for key in keys:
                await store.insert(key, draw_record(Random(key)))

        await asyncio.gather(*map(insert, self.stores))

    async def check(self) -> None:
        """Raise ValueError unless concurrent updates of all fields of a record, and a scan, have the right result."""
        keys = sorted(self.keys)[:SCAN_LENGTH_MAX]
        expected = [draw_record(Random(key)) for key in [b"updated", *keys[1:]]]
        fields = enumerate(expected[0])

        async def update(store: Store) -> None:
            for field, value in fields:
                await store.update(keys[0], field, value)

        await asyncio.gather(*map(update, self.stores))
        if [*map(list, await self.stores[0].scan(keys[0], len(keys)))] != expected:
            raise ValueError(f"{type(self.stores[0]).__name__} returned other records than were written")

    async def sample(self, steps: list[Step], seconds: float, writes_all_fields: bool) -> Figures:
        """Run the steps from all callers, and return the figures."""
        remaining, operations, stores, keys = cycle(steps), 0, self.stores, self.keys

        async def operate(caller: int, *_: int) -> None:
            nonlocal operations
            operations += 1
            kind, position, field, length, record = next(remaining)
            store, key = stores[caller], keys[position]
            if kind == "read":
                if len(await store.read(key)) != FIELDS:
                    raise ValueError(f"record {key!r} has lost fields")
            elif kind == "scan":
                await store.scan(key, length)
            elif kind == "insert":
                await store.insert(key := next(self.new_keys), record)
                keys.append(key)
            elif writes_all_fields:
                if kind != "update":
                    await store.read(key)
                await store.replace(key, record)
            else:
                await (store.update if kind == "update" else store.read_and_update)(key, field, record[field])

        for store in stores:
            store.retries = 0
        figures = await measure(operate, self.pids, len(stores), seconds)
        for side in ("client", "server"):
            figures[f"{side}_cpu_us"] = 1000 * figures.pop(f"{side}_cpu_ms")
        return figures | {"retries_per_operation": sum(store.retries for store in stores) / operations}


@contextmanager
def servers_of(system: str, callers: int) -> Started:
    """Run the servers of a system."""
    if system == "postgresql":
        server = partial(postgres_server, INITDB.parent, callers)
        with server() as (primary, port), server(port) as (replica, _):
            yield f"{HOST}:{port}", [primary, replica]
        return
    servers = aegis_nodes if system == "aegis" else partial(peer_servers, Etcd)
    with tempfile.TemporaryDirectory(prefix="ycsb-") as directory, servers(Path(directory), {}) as started:
        yield started


async def compare(servers: Mapping[str, tuple[str, list[int]]], options: argparse.Namespace) -> list[dict[str, Any]]:
    """Load all systems, and return a row of medians for each workload and system."""
    keys, systems = [*map(key_of, range(options.records))], {}
    samples: dict[tuple[str, str], list[Figures]] = defaultdict(list)
    async with AsyncExitStack() as stack:
        for name, (address, pids) in servers.items():
            print(f"loading {name}", file=sys.stderr)
            stores = await stack.enter_async_context(STORES[name](address, options.calls, keys))
            systems[name] = system = System(stores, pids, keys)
            await system.load()
            await system.check()
        for workload in (each for each in WORKLOADS if each in options.workloads):
            print(f"workload {workload}", file=sys.stderr)
            steps = draw_steps(workload, options.records)
            gc.freeze()  # so that no client's garbage collections traverse the steps
            for _, (name, system) in product(range(options.rounds), systems.items()):
                samples[workload, name].append(await system.sample(steps, options.seconds, options.write_all_fields))
    return [
        {"workload": workload, "system": name}
        | {figure: round(median(each[figure] for each in rounds), 2) for figure in rounds[0]}
        for (workload, name), rounds in sorted(samples.items())
    ]


def main() -> None:
    """Measure as the command line says, and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workloads", nargs="+", choices=sorted(WORKLOADS), default=[*WORKLOADS])
    parser.add_argument("--systems", nargs="+", choices=[*STORES], default=[*STORES])
    parser.add_argument("--records", type=int, default=20_000)
    parser.add_argument("--calls", type=int, default=64, help="concurrent calls")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0, help="the length of a sample")
    parser.add_argument("--write-all-fields", action="store_true", help="YCSB's writeallfields: an update is one put")
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    if min(options.records, options.calls, options.rounds, options.seconds) <= 0:
        parser.error("--records, --calls, --rounds and --seconds must be above 0")
    for name, program, package in (("etcd", Etcd.is_installed(), "aetcd"), ("postgresql", INITDB, "asyncpg")):
        if name in options.systems and not (program and find_spec(package)):
            parser.error(f"{name} or the package {package} is missing: install it, or choose other --systems")
    with ExitStack() as stack:
        servers = {name: stack.enter_context(servers_of(name, options.calls)) for name in options.systems}
        print_rows(run(compare(servers, options), "auto"), options.output)


if __name__ == "__main__":
    main()
