"""What indexes cost, beside a collection without indexes and beside PostgreSQL; and an index that is built under load.

    python benchmarks/indexes.py [--parts rates pages build] [--systems 0 8 postgresql] [--records 1000000] [-o json]
    python benchmarks/indexes.py --parts versions bypass --against PYTHON [--systems 0 8] [--turns 25]

A system is three of our nodes with that many shards, or one PostgreSQL server. All run on loopback and flush to the
same disk; PostgreSQL has no replica. Figures are medians of rounds in which the compared workloads take turns.

    rates   64 concurrent calls: inserts with a unique and a two-field index against inserts without them, and lookups
            by the unique field against lookups by key
    build   adds the two-field index to --records records while writers change them. The builder is a process that is
            killed halfway by SIGKILL and started again. Then every city's lookup is compared with the records
    pages   one caller reads pages of 20 through that index, from --records records and from --few-records

`build` and `pages` share their records, which are loaded once for each system. The targets apply without shards.

Two more parts run only if they are named. They use one node in memory, in the client's process.

    versions  calls per second of CPU time, of the client and the node together, in this version and in the one that
              the interpreter --against has installed: writes outside the indexed collection, indexed inserts, lookups
              and `transact`. In each round, two new processes take --turns turns. A ratio is the median of the turns'
    bypass    --records writes that bypass a built index, to 1,000 keys and to distinct keys, on the first system only.
              Nothing looks them up. Reports by how much the state then exceeds that of the same writes without an
              index, what the first lookup does, and how long `build_indexes` takes

For a small run, give --records 30000 --rounds 1 --turns 3.

Needs Linux; for PostgreSQL also Debian's postgresql and psycopg (`make bench-peers`).
"""

import argparse
import asyncio
import multiprocessing
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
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
CITIES, PAGE, LOOKED_UP, LOAD_BATCH, FEW_KEYS = 20, 20, 2_000, 1_000, 1_000
WARM_UP_SECONDS, WRITER_PAUSE_SECONDS, TIMEOUT_SECONDS = 0.3, 0.02, 60.0
BY_EMAIL, BY_CITY = aegis.Index("email", unique=True), aegis.Index("city", "joined")

RATIOS = {  # name: the measured workload, the workload that it is compared with, and the least ratio of their rates
    "insert with two indexes": ("indexed insert", "plain insert", 1 / 4),
    "unique lookup": ("unique lookup", "get", 1 / 3),
    "page from many records": ("page of many", "page of few", 1 / 2),
}
TURNS = {  # of the part `versions`, by workload: the callers, the calls of each in a turn, and the least ratio
    "plain write": (16, 16, 0.98),
    "indexed insert": (16, 2, 0.95),
    "unique hit": (16, 4, 0.95),
    "unique miss": (16, 4, 0.95),
    "page": (1, 3, 0.95),
    "transact": (16, 2, 0.95),
    "indexed transact": (16, 1, 0.95),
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


# --- beside an earlier version ---


def in_memory(shards: int) -> aegis.Database:
    """Return a node in this process, with that many hash shards."""
    return aegis.open(shards=local_sharding(shards or None, 1), timeout=TIMEOUT_SECONDS)


async def take_turns(shards: int) -> None:
    """Run a turn of the workload that each line of the input names, and print its CPU seconds."""
    async with in_memory(shards) as db:
        numbers = count(LOOKED_UP)
        read, written = (db.collection(name, User, key=int, indexes=[BY_EMAIL, BY_CITY]) for name in ("read/", "new/"))
        await load(db, "read/", LOOKED_UP)
        await read.build_indexes()
        await written.build_indexes()

        async def look_up(number: int) -> None:
            found = await read.find_one(email=user(number).email)
            expect((found is not None) == (number < LOOKED_UP), "a lookup had a wrong result")

        async def read_page() -> None:
            city, since = page_start()
            page = await read.find(city=city, joined=aegis.Interval(since), limit=PAGE)
            expect(len(page.items) == PAGE, "a page was not full")

        async def transfer(tx: aegis.Transaction) -> None:
            for name in (f"from/{(number := next(numbers))}", f"to/{number}"):
                await tx.increment(name)

        async def sign_up(tx: aegis.Transaction) -> None:
            record = user(number := next(numbers))
            expect(await written.within(tx).find_one(email=record.email) is None, "a lookup had a wrong result")
            await written.within(tx).put(number, record)

        calls: dict[str, Callable[[], Awaitable[object]]] = {
            "plain write": lambda: db.put(f"plain/{random.randrange(LOOKED_UP)}", b"x" * 64),
            "indexed insert": lambda: written.put(number := next(numbers), user(number)),
            "unique hit": lambda: look_up(random.randrange(LOOKED_UP)),
            "unique miss": lambda: look_up(LOOKED_UP + random.randrange(LOOKED_UP)),
            "page": read_page,
            "transact": lambda: db.transact(transfer),
            "indexed transact": lambda: db.transact(sign_up),
        }

        async def work(name: str) -> None:
            for _ in range(TURNS[name][1]):
                await calls[name]()

        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            begun = time.process_time()
            await asyncio.gather(*(work(name) for _ in range(TURNS[name][0])))
            print(time.process_time() - begun, flush=True)


def ask_for_turn(worker: subprocess.Popen[str], name: str) -> float:
    """Return the CPU seconds of one turn of a process that runs `take_turns`."""
    assert worker.stdin
    assert worker.stdout
    print(name, file=worker.stdin, flush=True)
    expect(answer := worker.stdout.readline(), f"a turn failed: {worker.args!r}")
    return float(answer)


def compare_versions(system: str, options: argparse.Namespace) -> list[dict[str, Any]]:
    """Return a row for each workload, with the rates of this version and the earlier one."""
    seconds: dict[str, list[tuple[float, float]]] = defaultdict(list)  # ours, and the earlier version's
    for number in range(options.rounds):  # two processes of one version can differ by more than the targets allow
        say(f"  round {number + 1} of {options.rounds}: {', '.join(TURNS)}")
        with ExitStack() as stack:
            pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            environment = os.environ | {"PYTHONHASHSEED": str(number), "PYTHONPATH": ""}
            workers = [
                stack.enter_context(
                    subprocess.Popen([each, __file__, "--take-turns", system], env=environment, **pipes)
                )
                for each in (sys.executable, options.against)
            ]
            for turn in range(1 + options.turns):
                for name in TURNS:
                    order = (-1) ** turn
                    ours, earlier = [ask_for_turn(worker, name) for worker in workers[::order]][::order]
                    seconds[name] += [(ours, earlier)] if turn else []  # the first turn warms up
    return [version_row(name, pairs) for name, pairs in seconds.items()]


def version_row(name: str, seconds: list[tuple[float, float]]) -> dict[str, Any]:
    """Return the figures of a workload, given both versions' seconds in each turn."""
    callers, calls, target = TURNS[name]
    ours, earlier = map(statistics.median, zip(*seconds, strict=True))
    lower, ratio, upper = statistics.quantiles([other / own for own, other in seconds], method="inclusive")
    return {
        "workload": name,
        "per_cpu_second": round(callers * calls / ours),
        "earlier": round(callers * calls / earlier),
        "ratio": round(ratio, 3),
        "quartiles": f"{lower:.2f} to {upper:.2f}",
        "target": target,
        "holds": ratio >= target,
    }


# --- writes that bypass an index ---


async def put_raw(db: aegis.Client, writes: int, keys: int) -> None:
    """Write different records to `keys` keys in turn, in batches and without a collection."""
    say(f"  {writes:,} writes to {keys:,} keys")
    for first in range(0, writes, LOAD_BATCH):
        batch = db.batch()
        for number in range(first, min(first + LOAD_BATCH, writes)):
            batch.put(b"many/%d" % (number % keys), msgspec.json.encode(user(number)))
        await batch.commit()


async def state_bytes(db: aegis.Client) -> int:
    """Return the size of a backup, which holds the snapshots of all groups."""
    with tempfile.TemporaryDirectory(prefix="aegis-indexes-") as directory:
        await db.backup(path := Path(directory, "backup"))
        return (await asyncio.to_thread(path.stat)).st_size


async def first_lookup(users: Any, email: str) -> str:
    """Return what a lookup of a stored address does."""
    try:
        return "found" if await users.find_one(email=email) else "MISSED"
    except aegis.IndexNotReady:
        return "IndexNotReady"


async def bypass(shards: int, writes: int, keys: int) -> dict[str, Any]:
    """Return the figures of `writes` to `keys` keys that bypass a unique index."""
    async with in_memory(shards) as db:
        await put_raw(db, writes, keys)
        without_index = await state_bytes(db)
    async with in_memory(shards) as db:
        users = db.collection("many/", User, indexes=[BY_EMAIL])
        await users.build_indexes()
        await put_raw(db, writes, keys)
        with_index = await state_bytes(db)
        email, begun = (await users.get(str(keys - 1))).email, time.perf_counter()
        outcome, looked_up = await first_lookup(users, email), time.perf_counter()
        say("  building the index")
        await users.build_indexes()
        built = time.perf_counter()
        return {
            "writes": writes,
            "keys": keys,
            "bytes_without_index": without_index,
            "extra_bytes": with_index - without_index,
            "first_lookup": outcome,
            "lookup_ms": round(1000 * (looked_up - begun), 1),
            "build_seconds": round(built - looked_up, 2),
            "lookup_after_build": await first_lookup(users, email),
        }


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
    parser.add_argument("--parts", nargs="+", choices=[*parts, "versions", "bypass"], default=parts)
    parser.add_argument("--systems", nargs="+", choices=systems, default=systems)
    parser.add_argument("--records", type=int, default=1_000_000)
    parser.add_argument("--few-records", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    parser.add_argument("--against", metavar="PYTHON", help="an interpreter with an earlier version, for `versions`")
    parser.add_argument("--turns", type=int, default=25)
    parser.add_argument("--take-turns", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.take_turns is not None:
        asyncio.run(take_turns(options.take_turns))
        return
    if "versions" in options.parts and not (options.against and shutil.which(options.against) and options.turns > 1):
        parser.error(
            "the part `versions` needs --against with the path of a Python interpreter, and at least 2 --turns"
        )
    if min(options.rounds, options.seconds) <= 0 or min(options.records, options.few_records) < 2_000:
        parser.error("--rounds and --seconds must be above 0, and --records and --few-records at least 2000")
    has_servers = bool({*parts} & {*options.parts})
    if "postgresql" in options.systems and has_servers:
        postgres_programs()
    tables: dict[str, list[dict[str, Any]]] = {"ratios": [], "builds": [], "versions": [], "bypass": []}
    for system in options.systems:
        name = {"0": "no shards", "postgresql": "PostgreSQL"}.get(system, f"{system} shards")
        if system == "postgresql" and not has_servers:
            continue
        say(name)
        rates, build = measure(system, options) if has_servers else ({}, {})
        tables["ratios"] += ratio_rows(name, rates, has_targets=system == "0")
        tables["builds"] += [{"system": name, **build}] if build else []
        if system != "postgresql" and "versions" in options.parts:
            tables["versions"] += [{"system": name, **row} for row in compare_versions(system, options)]
        if system != "postgresql" and "bypass" in options.parts and not tables["bypass"]:
            for keys in FEW_KEYS, options.records:
                tables["bypass"].append({"system": name, **asyncio.run(bypass(int(system), options.records, keys))})
    if options.output == "json":
        print(msgspec.json.format(msgspec.json.encode(tables)).decode())
        return
    for rows in filter(None, tables.values()):
        print_rows(rows, "table", columns=list(rows[0]))


if __name__ == "__main__":
    main()
