"""Does a cluster keep its throughput, its leader and its memory in bounds while more and more clients put large values?

Starts three nodes for each number of clients; every client has its own connection and puts one value after another.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from aegis_replication import connect
from aegis_replication._server.observability.rows import home_of
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.errors import AegisError

MEBIBYTE = 1024 * 1024
KEYS = 200  # whatever the number of clients: the state is equally large
GENERATORS = 2  # processes that share the clients


class Load(msgspec.Struct):
    """What one generator is to do."""

    endpoints: str
    clients: int
    first: int  # number of its first client, which says where among the keys it begins
    value_bytes: int
    seconds: float


class Outcome(msgspec.Struct):
    """What came of it."""

    puts: int = 0
    failed: int = 0
    slowest_seconds: float = 0.0
    first_error: str = ""


def main() -> None:
    """Print a row for each number of clients; or, as a generator, put values."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", default="20,200", help="how many at a time, one run after another")
    parser.add_argument("--value-bytes", type=int, default=MEBIBYTE)
    parser.add_argument("--seconds", type=float, default=20.0, help="of each run")
    parser.add_argument("--loop", default="auto", help="of the nodes: uvloop, asyncio or auto")
    parser.add_argument("--data", type=Path, help="where the nodes keep their data while it runs")
    parser.add_argument("--generate", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.generate:
        load = msgspec.msgpack.decode(sys.stdin.buffer.read(), type=Load)
        sys.stdout.buffer.write(msgspec.msgpack.encode(asyncio.run(_put_all(load))))
        return
    print(
        f"{'clients':>8} {'MiB/s':>7} {'slowest put':>12} {'failed':>7} {'refused':>8} {'elections':>10} {'memory':>24}"
    )
    for clients in map(int, asked.clients.split(",")):
        print(_row(clients, _measure(clients, asked)), flush=True)


def _row(clients: int, figures: dict[str, Any]) -> str:
    memory = " ".join(f"{size // MEBIBYTE}" for size in figures["memory"]) + " MiB"
    return (
        f"{clients:>8} {figures['bytes_per_second'] / MEBIBYTE:>7.1f} {figures['slowest']:>10.2f} s "
        f"{figures['failed']:>7} {figures['refused']:>8} {figures['elections']:>10} {memory:>24}"
    )


def _measure(clients: int, asked: argparse.Namespace) -> dict[str, Any]:
    with (
        tempfile.TemporaryDirectory(prefix="aegis-large-", dir=asked.data) as directory,
        LocalProcesses(Path(directory), options=("--loop", asked.loop)) as cluster,
    ):
        cluster.start()
        cluster.wait_leader()
        cluster.wait_caught_up()
        term, _ = _groups(cluster)
        began = time.monotonic()
        outcomes = _generate(cluster, clients, asked)
        seconds = time.monotonic() - began
        later_term, refused = _groups(cluster)
        for outcome in outcomes:
            if outcome.first_error:
                print(f"a put failed: {outcome.first_error}", file=sys.stderr)
        return {
            "bytes_per_second": sum(outcome.puts for outcome in outcomes) * asked.value_bytes / seconds,
            "slowest": max(outcome.slowest_seconds for outcome in outcomes),
            "failed": sum(outcome.failed for outcome in outcomes),
            "refused": refused,
            "elections": later_term - term,
            "memory": [_most_memory(node.pid) for node in cluster.nodes.values()],
        }


def _groups(cluster: LocalProcesses) -> tuple[int, int]:
    """The highest term, and how many commands the nodes have refused for want of room."""
    groups = [home_of(answer) for answer in cluster.status(timeout=30.0).values() if answer]
    return max(group["term"] for group in groups), sum(group["commands_refused"] for group in groups)


def _most_memory(pid: int) -> int:
    """The largest size in memory that the process ever had (Linux; elsewhere 0)."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM"))


def _generate(cluster: LocalProcesses, clients: int, asked: argparse.Namespace) -> Sequence[Outcome]:
    processes = []
    for number in range(GENERATORS):
        first, after = (clients * share // GENERATORS for share in (number, number + 1))
        load = Load(cluster.endpoints, after - first, first, asked.value_bytes, asked.seconds)
        process = subprocess.Popen(
            [sys.executable, __file__, "--generate"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ
        )
        assert process.stdin is not None
        process.stdin.write(msgspec.msgpack.encode(load))
        process.stdin.close()
        processes.append(process)
    outcomes = []
    for process in processes:
        assert process.stdout is not None
        outcomes.append(msgspec.msgpack.decode(process.stdout.read(), type=Outcome))
        process.wait()
    return outcomes


async def _put_all(load: Load) -> Outcome:
    outcome = Outcome()
    value = os.urandom(load.value_bytes)
    until = time.monotonic() + load.seconds
    await asyncio.gather(*(_put(load, load.first + number, value, until, outcome) for number in range(load.clients)))
    return outcome


async def _put(load: Load, number: int, value: bytes, until: float, outcome: Outcome) -> None:
    """One client: put value after value until the time is over."""
    async with connect(load.endpoints) as database:
        while (began := time.monotonic()) < until:
            try:
                await database.put(f"key {number % KEYS}", value, timeout=60.0)
                outcome.puts += 1
            except AegisError as error:
                outcome.failed += 1
                outcome.first_error = outcome.first_error or str(error)
            outcome.slowest_seconds = max(outcome.slowest_seconds, time.monotonic() - began)
            number += load.clients


if __name__ == "__main__":
    main()
