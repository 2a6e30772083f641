"""What indexes cost, beside a collection without indexes and beside PostgreSQL; and an index that is built under load.

    python benchmarks/indexes.py [--parts rates pages build] [--systems 0 8 postgresql] [--records 1000000] [-o json]

A system is three of our nodes with that many shards, or one PostgreSQL server. All run on loopback and flush to the
same disk; PostgreSQL has no replica. Figures are medians of rounds in which the compared workloads take turns.

    rates   64 concurrent calls: inserts with a unique and a two-field index against inserts without them, and lookups
            by the unique field against lookups by key
    build   adds the two-field index to --records records while writers change them. The builder is a process that is
            killed halfway by SIGKILL and started again. Then every city's lookup is compared with the records
    pages   one caller reads pages of 20 through that index, from --records records and from --few-records

`build` and `pages` share their records, which are loaded once for each system. The targets apply without shards.

Needs Linux; for PostgreSQL also Debian's postgresql and psycopg (`make bench-peers`).
"""

import argparse
import asyncio
import multiprocessing
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from random import Random
from typing import Any, TypeAlias

import msgspec
from transfers import postgres_server

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.cli.loops import run
from aegis_replication.cli.output import print_rows

NODES, CALLERS, WRITERS = 3, 64, 4
CITIES, PAGE, LOOKED_UP, LOAD_BATCH = 20, 20, 2_000, 1_000
WARM_UP_SECONDS, WRITER_PAUSE_SECONDS, TIMEOUT_SECONDS = 0.3, 0.02, 60.0
BY_EMAIL, BY_CITY = aegis.Index("email", unique=True), aegis.Index("city", "joined")

RATIOS = {  # name: the measured workload, the workload that it is compared with, and the least ratio of their rates
    "insert with two indexes": ("indexed insert", "plain insert", 1 / 4),
    "unique lookup": ("unique lookup", "get", 1 / 3),
    "page from many records": ("page of many", "page of few", 1 / 2),
}

Call: TypeAlias = Callable[[int], Awaitable[object]]
"""Makes one call, given the number of the caller."""

Figures: TypeAlias = dict[str, float]

random = Random(0)


class User(msgspec.Struct):
    """A record of the benchmark."""

    email: str
    city: str
    joined: int


def user(number: int) -> User:
    """Return the record with this number. The orders of keys, addresses and `joined` are unrelated."""
    return User(f"{number * 2_654_435_761 % 2**32:08x}@example.org", f"city{number % CITIES}", number * 7_919 % 10**4)


def say(text: str) -> None:
    """Report progress."""
    print(text, file=sys.stderr, flush=True)


async def rate(call: Call, callers: int, seconds: float) -> float:
    """Return the calls per second of `callers` tasks that each make one call after the other."""
    calls, begun = 0, time.perf_counter()

    async def work(caller: int) -> None:
        nonlocal calls
        while time.perf_counter() < begun + seconds:
            await call(caller)
            calls += 1

    await asyncio.gather(*map(work, range(callers)))
    return calls / (time.perf_counter() - begun)


async def in_turns(calls: dict[str, Call], callers: int, options: argparse.Namespace) -> Figures:
    """Return the median rate of each workload."""
    rates = defaultdict(list)
    for call in calls.values():
        await rate(call, callers, WARM_UP_SECONDS)
    for number in range(options.rounds):
        say(f"  round {number + 1} of {options.rounds}: {', '.join(calls)}")
        for name, call in calls.items():
            rates[name].append(await rate(call, callers, options.seconds))
    return {name: statistics.median(each) for name, each in rates.items()}


def page_start() -> tuple[str, int]:
    """Return a random city, and a random time after which about half of its users or more have joined."""
    return f"city{random.randrange(CITIES)}", random.randrange(5_000)


def expect(condition: object, problem: str) -> None:
    """End the program unless `condition` holds."""
    if not condition:
        sys.exit(problem)


# --- ours ---


async def our_rates(db: aegis.Client, options: argparse.Namespace) -> Figures:
    """Return the rates of inserts and lookups."""
    plain = db.collection("plain/", User, key=int)
    indexed = db.collection("indexed/", User, key=int, indexes=[BY_EMAIL, BY_CITY])
    await indexed.build_indexes()
    numbers = count(LOOKED_UP)
    await asyncio.gather(*(fill(plain, indexed, range(first, LOOKED_UP, CALLERS)) for first in range(CALLERS)))

    async def get(_: int) -> None:
        expect(await plain.get(random.randrange(LOOKED_UP)), "a get found nothing")

    async def look_up(_: int) -> None:
        expect(await indexed.find_one(email=user(random.randrange(LOOKED_UP)).email), "a lookup found nothing")

    calls: dict[str, Call] = {
        "plain insert": lambda _: plain.put(number := next(numbers), user(number)),
        "indexed insert": lambda _: indexed.put(number := next(numbers), user(number)),
        "get": get,
        "unique lookup": look_up,
    }
    return await in_turns(calls, CALLERS, options)


async def fill(plain: Any, indexed: Any, numbers: range) -> None:
    """Put the records with these numbers into both collections."""
    for number in numbers:
        await plain.put(number, user(number))
        await indexed.put(number, user(number))


async def load(db: aegis.Client, prefix: str, records: int) -> None:
    """Write records without index entries."""
    say(f"  loading {records:,} records")
    users, firsts = db.collection(prefix, User, key=int), iter(range(0, records, LOAD_BATCH))
    shards = await db.shard_map()

    async def work() -> None:
        for first in firsts:
            batches: dict[int, Any] = defaultdict(db.batch)  # one for each shard, to avoid two-phase commits
            for number in range(first, min(first + LOAD_BATCH, records)):
                shard = shards.shard_for_key(users.key(number)).id if shards else 0
                users.within(batches[shard]).put(number, user(number))
            await asyncio.gather(*(batch.commit() for batch in batches.values()))

    await asyncio.gather(*(work() for _ in range(4)))


def by_city(db: aegis.Client, prefix: str) -> Any:
    """Return the collection at `prefix` with the two-field index."""
    return db.collection(prefix, User, key=int, indexes=[BY_CITY])


def build_in_process(url: str, progress: Connection) -> None:
    """Build the index of the large collection, and send the number of records done after each step."""

    async def build() -> None:
        async with aegis.connect(url, timeout=TIMEOUT_SECONDS) as db:
            await by_city(db, "many/").build_indexes(progress=lambda step: progress.send(step.done))

    run(build(), "auto")


def run_builder(url: str, records: int, *, kill_at: float = float("inf")) -> int:
    """Run a builder until it ends or has done `kill_at` records, and return its number of steps."""
    context = multiprocessing.get_context("spawn")
    receiver, sender = context.Pipe(duplex=False)
    builder = context.Process(target=build_in_process, args=(url, sender))
    builder.start()
    sender.close()
    steps = tenths = 0
    try:
        while (done := receiver.recv()) < kill_at:
            steps += 1
            if tenths < (tenths := 10 * done // records):
                say(f"  the builder has done {done:,} records")
        say(f"  killing the builder after {done:,} records")
    except EOFError:
        builder.join()
        expect(builder.exitcode == 0, "the builder failed")
    finally:
        builder.kill()
        builder.join()
    return steps


async def build_under_writes(db: aegis.Client, url: str, records: int) -> Figures:
    """Build the index of the large collection beside writers, with one kill, and verify it."""
    users, is_building = by_city(db, "many/"), True
    written: dict[int, User | None] = {}
    writes = 0

    async def write(writer: int) -> None:
        nonlocal writes
        while is_building:
            number = random.randrange(writer, records + records // 10, WRITERS)  # no two writers share a key
            new = written[number] = user(random.randrange(records)) if random.random() < 0.8 else None
            await (users.put(number, new) if new else users.delete(number))
            writes += 1
            await asyncio.sleep(WRITER_PAUSE_SECONDS)

    writing, begun = asyncio.gather(*map(write, range(WRITERS))), time.perf_counter()
    steps_before = await asyncio.to_thread(run_builder, url, records, kill_at=records / 2)
    try:
        await users.find(city="city0")
        sys.exit("the index was ready although its builder was killed: give more --records")
    except aegis.IndexNotReady:
        steps_after = await asyncio.to_thread(run_builder, url, records)
    seconds, is_building = time.perf_counter() - begun, False
    await writing
    return {
        "records": records,
        "seconds": round(seconds, 1),
        "records_per_second": round(records / seconds),
        "steps_before_kill": steps_before,
        "steps_after_kill": steps_after,
        "concurrent_writes": writes,
        "verified_records": await verify(users, records, written),
    }


async def verify(users: Any, records: int, written: dict[int, User | None]) -> int:
    """Exit unless each city's lookup returns exactly what was loaded and written. Return the number of records."""
    say("  verifying the index")
    expected = defaultdict(list)
    for number in {*range(records), *written}:
        if record := written[number] if number in written else user(number):
            expected[record.city].append((record.joined, number))

    async def verify_city(city: str) -> None:
        page = await users.find(city=city, limit=LOAD_BATCH)
        found = [(entry.value.joined, entry.key) for entry in page]
        while page.cursor is not None:
            page = await users.find(city=city, limit=LOAD_BATCH, cursor=page.cursor)
            found += [(entry.value.joined, entry.key) for entry in page]
        expect(found == sorted(expected[city]), f"the index differs from the records of {city}")

    await asyncio.gather(*map(verify_city, [*expected]))
    return sum(map(len, expected.values()))


async def our_pages(db: aegis.Client, options: argparse.Namespace) -> Figures:
    """Return the pages per second from both collections. The large one must be loaded."""
    await load(db, "few/", options.few_records)
    few, many = by_city(db, "few/"), by_city(db, "many/")
    say("  building what is missing of the indexes")
    await few.build_indexes()
    await many.build_indexes()

    async def read_page(users: Any, _: int) -> None:
        city, since = page_start()
        page = await users.find(city=city, joined=aegis.Interval(since), limit=PAGE)
        expect(len(page.items) == PAGE, "a page was not full: give more records")

    return await in_turns(
        {"page of few": partial(read_page, few), "page of many": partial(read_page, many)}, 1, options
    )


async def measure_ours(url: str, options: argparse.Namespace) -> tuple[Figures, Figures]:
    """Return the rates of the selected workloads, and the figures of the build."""
    async with aegis.connect(url, timeout=TIMEOUT_SECONDS) as db:
        rates = await our_rates(db, options) if "rates" in options.parts else {}
        if {"build", "pages"} & {*options.parts}:
            await load(db, "many/", options.records)
        build = await build_under_writes(db, url, options.records) if "build" in options.parts else {}
        return rates | (await our_pages(db, options) if "pages" in options.parts else {}), build


# --- PostgreSQL ---


async def measure_postgres(port: int, options: argparse.Namespace) -> Figures:
    """Return the rates of the selected workloads. Each caller has a connection, and statements are prepared."""
    address = f"host=127.0.0.1 port={port} user=bench dbname=postgres"
    connect = partial(import_module("psycopg").AsyncConnection.connect, address, autocommit=True)
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(await connect()) for _ in range(CALLERS)]
        numbers, rates = count(LOOKED_UP), {}

        async def create(table: str, records: int, *indexes: str) -> None:
            say(f"  loading {records:,} records")
            cursor = connections[0].cursor()
            await cursor.execute(f"CREATE TABLE {table} (id bigint PRIMARY KEY, email text, city text, joined bigint)")
            async with cursor.copy(f"COPY {table} FROM STDIN") as copy:
                for number in range(records):
                    await copy.write_row((number, *msgspec.structs.astuple(user(number))))
            for statement in (*indexes, "ANALYZE {}"):
                await cursor.execute(statement.format(table))

        async def insert(table: str, caller: int) -> None:
            row = (number := next(numbers), *msgspec.structs.astuple(user(number)))
            await connections[caller].execute(f"INSERT INTO {table} VALUES (%s, %s, %s, %s)", row)

        async def select(caller: int, rows: int, rest: str, *values: object) -> None:
            cursor = await connections[caller].execute(f"SELECT * FROM {rest}", values)
            expect(len(await cursor.fetchall()) == rows, f"too few rows from {rest}")

        unique, two_fields = "CREATE UNIQUE INDEX ON {} (email)", "CREATE INDEX ON {} (city, joined, id)"
        if "rates" in options.parts:
            await create("plain", LOOKED_UP)
            await create("indexed", LOOKED_UP, unique, two_fields)
            calls: dict[str, Call] = {
                "plain insert": partial(insert, "plain"),
                "indexed insert": partial(insert, "indexed"),
                "get": lambda caller: select(caller, 1, "plain WHERE id = %s", random.randrange(LOOKED_UP)),
                "unique lookup": lambda caller: select(
                    caller, 1, "indexed WHERE email = %s", user(random.randrange(LOOKED_UP)).email
                ),
            }
            rates |= await in_turns(calls, CALLERS, options)
        if "pages" in options.parts:
            await create("few", options.few_records, two_fields)
            await create("many", options.records, two_fields)
            page = f"WHERE city = %s AND joined >= %s ORDER BY joined, id LIMIT {PAGE}"
            calls = {
                "page of few": lambda caller: select(caller, PAGE, f"few {page}", *page_start()),
                "page of many": lambda caller: select(caller, PAGE, f"many {page}", *page_start()),
            }
            rates |= await in_turns(calls, 1, options)
        return rates


# --- all systems ---


def postgres_programs() -> Path:
    """Return the directory of PostgreSQL's programs. Exits if they or psycopg are missing."""
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None or find_spec("psycopg") is None:
        sys.exit("PostgreSQL or psycopg is missing: apt-get install postgresql and make bench-peers, or --systems 0 8")
    return initdb.parent


def measure(system: str, options: argparse.Namespace) -> tuple[Figures, Figures]:
    """Start the servers of `system`, and return the rates and the figures of the build."""
    if system == "postgresql":
        with postgres_server(postgres_programs(), CALLERS) as (_, port):
            return run(measure_postgres(port, options), "auto"), {}
    with (
        tempfile.TemporaryDirectory(prefix="aegis-indexes-") as directory,
        LocalProcesses(Path(directory), sharding=local_sharding(int(system) or None, NODES)) as cluster,
    ):
        cluster.start()
        cluster.wait_at_rest() if int(system) else cluster.wait_leader()
        return run(measure_ours(cluster.url, options), "auto")


def ratio_rows(name: str, rates: Figures, *, has_targets: bool) -> list[dict[str, Any]]:
    """Return a row for each pair of workloads that was measured."""
    return [
        {
            "system": name,
            "workload": workload,
            "per_second": round(rates[measured]),
            "compared_with": base,
            "its_per_second": round(rates[base]),
            "ratio": round(rates[measured] / rates[base], 3),
            "target": round(target, 3) if has_targets else None,
            "holds": rates[measured] / rates[base] >= target if has_targets else None,
        }
        for workload, (measured, base, target) in RATIOS.items()
        if measured in rates
    ]


def main() -> None:
    """Measure as the command line says, and print the figures."""
    parts, systems = ["rates", "build", "pages"], ["0", "8", "postgresql"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--few-records", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    if min(options.rounds, options.seconds) <= 0 or min(options.records, options.few_records) < 2_000:
        parser.error("--rounds and --seconds must be above 0, and --records and --few-records at least 2000")
    if "postgresql" in options.systems:
        postgres_programs()
    tables: dict[str, list[dict[str, Any]]] = {"ratios": [], "builds": []}
    for system in options.systems:
        name = {"0": "no shards", "postgresql": "PostgreSQL"}.get(system, f"{system} shards")
        say(name)
        rates, build = measure(system, options)
        tables["ratios"] += ratio_rows(name, rates, has_targets=system == "0")
        tables["builds"] += [{"system": name, **build}] if build else []
    if options.output == "json":
        print(msgspec.json.format(msgspec.json.encode(tables)).decode())
        return
    for rows in filter(None, tables.values()):
        print_rows(rows, "table", columns=list(rows[0]))


if __name__ == "__main__":
    main()
