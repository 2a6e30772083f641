"""Transfers between two shards, beside plain writes and beside two PostgreSQL servers with PREPARE TRANSACTION.

    python benchmarks/transfers.py [--clients 1,16,64] [--rounds 3] [--seconds 5] [-o json]
    python benchmarks/transfers.py --skew skew.svg [--clients 32] [--rounds 3] [--seconds 5]

Three of our nodes with two shards, and two PostgreSQL servers, run on loopback and on the same disk, in turns. All
clients are tasks of this process, with one transfer under way each. Either side has 1,000 accounts.

    transfer    reads both balances, then writes both, by db.transact
    batch       adds to both balances without reading them, by db.batch
    put         one plain write
    postgresql  BEGIN, UPDATE and PREPARE TRANSACTION in one message to each server, then COMMIT PREPARED to both

Each of our writes is flushed on two of three nodes. PostgreSQL flushes on one server, has no replica, and its
coordinator stores no decision. Figures are medians of the rounds; CPU is in ms for each operation.

With --skew, only `transfer` runs, without PostgreSQL. A rising share of the transfers goes between the same two
accounts, and the plot shows commits a second and tries a commit against that share.

Needs Linux, Debian's postgresql, and psycopg (`make bench-peers`). Run as root, it starts the servers as `postgres`.
"""

import argparse
import asyncio
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import count, islice, product
from pathlib import Path
from random import Random
from typing import Any, TypeAlias

from helpers.growth_plot import Series, draw

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, free_ports, local_sharding
from aegis_replication.cli.loops import run
from aegis_replication.cli.output import print_rows

ACCOUNTS = 1_000
HOT_PERCENTS = (1, 3, 10, 30, 100)
WARM_UP_SECONDS = 0.5
START_SECONDS = 60.0

Operation: TypeAlias = Callable[[int, int, int], Awaitable[object]]
"""Does one operation, given the numbers of the client, the payer and the payee."""

Figures: TypeAlias = dict[str, float]


def cpu_seconds(pids: list[int]) -> float:
    """Return the user and system time that these processes and their children have used."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has ended meanwhile
            fields = path.read_text().rpartition(")")[2].split()
            if int(path.parent.name) in pids or int(fields[1]) in pids:
                ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


async def load(operation: Operation, clients: int, seconds: float) -> list[float]:
    """Let each client do one operation after the other, and return the seconds that each took, sorted."""
    until, took = time.perf_counter() + seconds, []

    async def work(client: int) -> None:
        random = Random(client)
        while (begun := time.perf_counter()) < until:
            await operation(client, random.randrange(ACCOUNTS), random.randrange(ACCOUNTS))
            took.append(time.perf_counter() - begun)

    await asyncio.gather(*map(work, range(clients)))
    return sorted(took)


async def measure(operation: Operation, pids: list[int], clients: int, seconds: float) -> Figures:
    """Return the figures of one round. `pids` are the servers."""
    await load(operation, clients, WARM_UP_SECONDS)
    servers, own, begun = cpu_seconds(pids), time.process_time(), time.perf_counter()
    took = await load(operation, clients, seconds)
    return {
        "per_second": len(took) / (time.perf_counter() - begun),
        "p50_ms": 1000 * took[len(took) // 2],
        "p99_ms": 1000 * took[len(took) * 99 // 100],
        "client_cpu_ms": 1000 * (time.process_time() - own) / len(took),
        "server_cpu_ms": 1000 * (cpu_seconds(pids) - servers) / len(took),
    }


# --- ours ---


@contextmanager
def our_cluster() -> Iterator[LocalProcesses]:
    """Run three new nodes with two shards within this block."""
    with (
        tempfile.TemporaryDirectory(prefix="aegis-transfers-") as directory,
        LocalProcesses(Path(directory), sharding=local_sharding(2, 3)) as cluster,
    ):
        cluster.start()
        cluster.wait_at_rest()
        yield cluster


async def open_accounts(db: aegis.Client) -> tuple[list[bytes], list[bytes]]:
    """Set all balances to 0, and return the accounts of each shard."""
    shards = await db.shard_map()
    assert shards is not None, "the cluster has no shards"
    names = (b"account/%d" % number for number in count())
    payers, payees = ([*islice((n for n in names if shards.shard_for_key(n) is s), ACCOUNTS)] for s in shards)
    await asyncio.gather(*(db.put(account, "0") for account in payers + payees))
    return payers, payees


async def move(payer: bytes, payee: bytes, tx: aegis.Transaction) -> None:
    """Read both balances, and move 1 from `payer` to `payee`."""
    await tx.get_many([payer, payee])
    await tx.increment(payer, -1)
    await tx.increment(payee, 1)


async def measure_ours(cluster: LocalProcesses, clients: int, seconds: float) -> dict[str, Figures]:
    """Return one round of each of our workloads."""
    async with aegis.connect(f"aegis://{cluster.endpoints}") as db:
        payers, payees = await open_accounts(db)
        operations: dict[str, Operation] = {
            "transfer": lambda _, payer, payee: db.transact(partial(move, payers[payer], payees[payee])),
            "batch": lambda _, payer, payee: db.batch().increment(payers[payer], -1).increment(payees[payee]).commit(),
            "put": lambda _, payer, payee: db.put(b"plain/%d" % payer, "1"),
        }
        pids = [node.pid for node in cluster.nodes.values()]
        figures = {name: await measure(operation, pids, clients, seconds) for name, operation in operations.items()}
        check_sum([int(item.value) async for item in db.scan(prefix="account/")])
        return figures


async def measure_skew(cluster: LocalProcesses, clients: int, seconds: float, hot_percent: int) -> Figures:
    """Return one round of transfers, of which `hot_percent` in 100 use the same two accounts."""
    async with aegis.connect(f"aegis://{cluster.endpoints}") as db:
        payers, payees = await open_accounts(db)
        tries = 0

        async def counted(payer: int, payee: int, tx: aegis.Transaction) -> None:
            nonlocal tries
            tries += 1
            is_hot = (payer + payee) % 100 < hot_percent
            await move(payers[0 if is_hot else payer], payees[0 if is_hot else payee], tx)

        begun = time.perf_counter()
        took = await load(lambda _, payer, payee: db.transact(partial(counted, payer, payee)), clients, seconds)
        per_second = len(took) / (time.perf_counter() - begun)
        check_sum([int(item.value) async for item in db.scan(prefix="account/")])
        return {"commits_per_second": per_second, "tries_per_commit": tries / len(took)}


def check_sum(balances: list[int]) -> None:
    """End the program unless the balances add up to 0."""
    if sum(balances):
        sys.exit(f"the accounts add up to {sum(balances)}, not 0")


# --- PostgreSQL ---


@contextmanager
def postgres_server(programs: Path, clients: int, primary_port: int | None = None) -> Iterator[tuple[int, int]]:
    """Run a new server, or a replica of a primary, on loopback within this block, and give its process id and port."""
    user, [port] = "postgres" if os.geteuid() == 0 else None, free_ports(1)
    with tempfile.TemporaryDirectory(prefix="aegis-postgres-") as data:
        if user:
            shutil.chown(data, user)
        how: dict[str, Any] = {"user": user, "cwd": data, "stdout": subprocess.DEVNULL}
        if primary_port is None:
            create = [programs / "initdb", "-A", "trust"]
        else:
            create = [programs / "pg_basebackup", "-h", "127.0.0.1", "-p", str(primary_port), "-R", "--checkpoint=fast"]
        subprocess.run([*create, "-D", data, "-U", "bench", "--no-sync"], check=True, **how)
        settings = [f"--port={port}", "--listen_addresses=127.0.0.1", "--unix_socket_directories="]
        settings += [f"--max_connections={clients + 10}", f"--max_prepared_transactions={clients}"]
        with subprocess.Popen(
            [programs / "postgres", "-D", data, "--log_min_messages=panic", *settings], **how
        ) as server:
            try:
                until = time.monotonic() + START_SECONDS
                while subprocess.call([programs / "pg_isready", "-q", "-h", "127.0.0.1", "-p", str(port)]):
                    if server.poll() is not None or time.monotonic() > until:
                        sys.exit(f"{programs / 'postgres'} did not start on port {port}")
                    time.sleep(0.1)
                yield server.pid, port
            finally:
                server.send_signal(signal.SIGINT)


@asynccontextmanager
async def postgres_connections(port: int, clients: int) -> AsyncIterator[list[Any]]:
    """Give a connection for each client to a server, whose accounts are made first."""
    address = f"host=127.0.0.1 port={port} user=bench dbname=postgres"
    connect = partial(import_module("psycopg").AsyncConnection.connect, autocommit=True, prepare_threshold=None)
    async with AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(await connect(address)) for _ in range(clients)]
        await connections[0].execute(
            "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint); "
            f"INSERT INTO accounts SELECT generate_series(0, {ACCOUNTS - 1}), 0"
        )
        yield connections


async def measure_postgres(servers: list[tuple[int, int]], clients: int, seconds: float) -> Figures:
    """Return one round of transfers between two servers."""
    async with postgres_connections(servers[0][1], clients) as one, postgres_connections(servers[1][1], clients) as two:

        async def transfer(client: int, payer: int, payee: int) -> None:
            # One after the other: neither server would see a deadlock that spans both.
            for side, account, amount in ((one, payer, -1), (two, payee, 1)):
                await side[client].execute(
                    f"BEGIN; UPDATE accounts SET balance = balance + {amount} WHERE id = {account}; "
                    f"PREPARE TRANSACTION '{client}'"
                )
            await asyncio.gather(*(side[client].execute(f"COMMIT PREPARED '{client}'") for side in (one, two)))

        figures = await measure(transfer, [pid for pid, _ in servers], clients, seconds)
        check_sum(
            [row[0] for side in (one, two) async for row in await side[0].execute("SELECT balance FROM accounts")]
        )
        return figures


# --- in turns ---


def one_round(programs: Path, clients: int, seconds: float) -> dict[str, Figures]:
    """Return the figures of each workload, on servers that are new and run one kind at a time."""
    with our_cluster() as cluster:
        figures = run(measure_ours(cluster, clients, seconds), "auto")
    with postgres_server(programs, clients) as one, postgres_server(programs, clients) as two:
        return figures | {"postgresql": run(measure_postgres([one, two], clients, seconds), "auto")}


def plot_skew(options: argparse.Namespace) -> None:
    """Measure each share of hot transfers, print the medians, and write the plot."""
    rows = []
    series: Series = {}
    with our_cluster() as cluster:
        for clients, percent in product(options.clients, HOT_PERCENTS):
            rounds = [
                run(measure_skew(cluster, clients, options.seconds, percent), "auto") for _ in range(options.rounds)
            ]
            medians = {name: round(statistics.median(each[name] for each in rounds), 2) for name in rounds[0]}
            rows.append({"clients": clients, "hot_percent": percent, **medians})
            for name, value in medians.items():
                series.setdefault(f"{name.replace('_', ' ')}, {clients} clients", []).append((percent, value))
    print_rows(rows, options.output, columns=list(rows[0]))
    plot = draw("Transfers under skew", "percent of transfers between the two hot accounts", "", series)
    options.skew.write_text(plot, encoding="utf-8")


def main() -> None:
    """Measure as the command line says, and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=lambda text: [int(each) for each in text.split(",")], default=[1, 16, 64])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    parser.add_argument("--skew", type=Path, metavar="SVG", help="plot commits and tries against skew")
    options = parser.parse_args()
    if min(*options.clients, options.rounds, options.seconds) <= 0:
        parser.error("--clients, --rounds and --seconds must be above 0")
    if options.skew:
        plot_skew(options)
        return
    initdb = max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None or find_spec("psycopg") is None:
        sys.exit("PostgreSQL or psycopg is missing: apt-get install postgresql, and make bench-peers")
    rows = []
    for clients in options.clients:
        rounds = [one_round(initdb.parent, clients, options.seconds) for _ in range(options.rounds)]
        for workload, names in rounds[0].items():
            medians = {name: round(statistics.median(each[workload][name] for each in rounds), 3) for name in names}
            rows.append({"workload": workload, "clients": clients, **medians})
    print_rows(rows, options.output, columns=list(rows[0]))


if __name__ == "__main__":
    main()
