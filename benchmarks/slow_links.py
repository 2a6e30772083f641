"""Measure nodes whose links are slow: elections, the longest write, and the bytes that the leader sends.

Needs Linux, root, `ip` and `tc`. The nodes run in network namespaces of their own, which have no route to the outside.
Each node's outgoing rate is limited, so the followers share the leader's. The client's link is fast.

    python benchmarks/slow_links.py
    python benchmarks/slow_links.py --mbits 2 --tls --aegis ../earlier/.venv/bin/aegis

values: three nodes get writes of 1 MiB, one after the other, beside a writer of small values.
many: five nodes get writes of 4 KiB from 48 concurrent writers, beside a writer of small values. Its ratios assume
    that every node has all data, which isn't so with shards.
snapshot: a third node joins and gets a snapshot, beside a writer of small values.
"""

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import aegis_replication as aegis

NODES = (1, 2, 3, 4, 5)
VALUE_BYTES = 1024 * 1024
WRITERS, WRITER_VALUE_BYTES = 48, 4096
CALL_SECONDS = 60.0
_INSIDE = "AEGIS_SLOW_LINKS_INSIDE"


class Figures(NamedTuple):
    """The result of one load at one rate."""

    load: str
    mbits: float
    seconds: float
    elections: int
    lost_contacts: int  # how often a follower has given up on its leader, even if no election followed
    failed_calls: int
    longest_write_seconds: float  # of the small values
    bytes_ratio: float  # all bytes on the peers' links, headers included, by the bytes that the followers needed
    follower_ratio: float  # all bytes to the node that received the most, by the size of the load


def shell(script: str) -> str:
    """Run shell commands, and return their output."""
    return subprocess.run(["sh", "-ec", script], check=True, stdout=subprocess.PIPE, text=True).stdout


def make_network() -> None:
    """Give each node a namespace with a link for clients (10.77.0.N) and one for peers (10.78.0.N)."""
    shell("""mount -t tmpfs tmpfs /run
        ip link add clients up type bridge; ip address add 10.77.0.254/24 dev clients
        ip link add peers up type bridge""")
    for n in NODES:
        shell(f"""ip netns add n{n}
            ip link add c{n} master clients up type veth peer eth0 netns n{n}
            ip link add p{n} master peers up type veth peer eth1 netns n{n}
            ip -n n{n} address add 10.77.0.{n}/24 dev eth0; ip -n n{n} link set eth0 up
            ip -n n{n} address add 10.78.0.{n}/24 dev eth1; ip -n n{n} link set eth1 up gso_max_segs 1""")


def limit_rate(mbits: float) -> None:
    """Limit what each node sends to its peers."""
    for n in NODES:
        shell(f"tc -n n{n} qdisc replace dev eth1 root tbf rate {mbits}mbit burst 16kb latency 20ms")


def received_bytes() -> Counter[int]:
    """Return how many bytes each node has received from its peers."""
    links = {n: json.loads(shell(f"ip -n n{n} -j -s link show eth1"))[0] for n in NODES}
    return Counter({n: link["stats64"]["rx"]["bytes"] for n, link in links.items()})


class Nodes:
    """The processes of one run, with their data and logs in `folder`."""

    def __init__(self, folder: Path, options: argparse.Namespace) -> None:
        self._folder, self._options = folder, options
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._command = [options.aegis]
        if options.tls:
            for words in (["init"], ["node", *(f"n{n}" for n in NODES)], ["client", "bench"]):
                subprocess.run([*self._command, "cert", *words], cwd=folder, check=True, capture_output=True)

    def start(self, n: int, founders: tuple[int, ...] = ()) -> None:
        """Start one of the `founders` or, without any, a node that joins."""
        flags = ["--name", f"n{n}", "--data", f"n{n}", "--listen", f"10.77.0.{n}:7480", *self._options.flags.split()]
        peers = ",".join(f"n{each}=10.78.0.{each}:7481" for each in founders)
        flags += ["--peers", peers] if founders else ["--join", "10.77.0.1:7480", "--peer-listen", f"10.78.0.{n}:7481"]
        flags += ["--tls-cert", f"certs/n{n}.crt"] if self._options.tls else ["--insecure"]
        command = ["ip", "netns", "exec", f"n{n}", *self._command, "node", "start", *flags]
        with (self._folder / f"n{n}.log").open("a") as log:
            self._processes[n] = subprocess.Popen(command, cwd=self._folder, stdout=log, stderr=log)

    def kill(self) -> None:
        """Kill all nodes."""
        for process in self._processes.values():
            process.kill()
            process.wait()

    def count_lines(self, text: str) -> int:
        """Return how often `text` is in the logs."""
        return sum(path.read_text().count(text) for path in self._folder.glob("*.log"))

    def connect(self) -> aegis.Client:
        """Return a client of the nodes that have been started."""
        tls = aegis.Tls(str(self._folder / "certs/bench.crt")) if self._options.tls else None
        return aegis.connect([f"10.77.0.{n}:7480" for n in self._processes], timeout=CALL_SECONDS, tls=tls)

    def take_snapshots(self) -> None:
        """Make the nodes discard their logs."""
        flags = ["--endpoints", "10.77.0.1:7480"]
        flags += ["--tls-cert", "certs/bench.crt"] if self._options.tls else []
        subprocess.run([*self._command, "snapshot", "take", *flags], cwd=self._folder, capture_output=True, check=True)


Load = tuple[Callable[[], Awaitable[None]], int]
"""The measured work, and the bytes that the followers need for it."""


async def prepare_values(nodes: Nodes, db: aegis.Client, count: int) -> Load:
    """Return the writes of large values, which end when both followers have them."""

    async def work() -> None:
        for _ in range(count):  # one key, so that the same nodes are the followers with shards too
            await db.put("large", os.urandom(VALUE_BYTES), consistency="all")

    return work, 2 * count * VALUE_BYTES


async def prepare_many(nodes: Nodes, db: aegis.Client, count: int) -> Load:
    """Return concurrent writes of `count` MiB in total, which end when all four followers have them."""
    numbers = iter(range(count * VALUE_BYTES // WRITER_VALUE_BYTES))

    async def write() -> None:
        for number in numbers:
            await db.put(f"many/{number}", os.urandom(WRITER_VALUE_BYTES))

    async def work() -> None:
        await asyncio.gather(*(write() for _ in range(WRITERS)))
        await db.put("many/last", "", consistency="all")

    return work, 4 * count * VALUE_BYTES


async def prepare_snapshot(nodes: Nodes, db: aegis.Client, count: int) -> Load:
    """Fill two nodes, and return the start of a third, which ends when it has received all data."""
    for number in range(count):
        await db.put(f"large/{number}", os.urandom(VALUE_BYTES))
    nodes.take_snapshots()

    async def work() -> None:
        nodes.start(3)
        end = time.monotonic() + CALL_SECONDS
        while not nodes.count_lines("received the complete snapshot"):
            if time.monotonic() > end:
                raise aegis.DeadlineExceeded("the snapshot has not arrived")
            await asyncio.sleep(0.1)

    return work, count * VALUE_BYTES


LOADS = {  # each with its founders
    "values": (NODES[:3], prepare_values),
    "many": (NODES, prepare_many),
    "snapshot": (NODES[:2], prepare_snapshot),
}


async def measure(load: str, mbits: float, nodes: Nodes, count: int) -> Figures:
    """Run one load on new nodes."""
    limit_rate(10_000)
    founders, prepare = LOADS[load]
    for n in founders:
        nodes.start(n, founders)
    async with nodes.connect() as db, nodes.connect() as small:
        await small.put("small", "", consistency="all")
        work, needed_bytes = await prepare(nodes, db, count)
        limit_rate(mbits)
        lines = {text: nodes.count_lines(text) for text in ("won election", "lost contact with leader")}
        before, began = received_bytes(), time.monotonic()
        working, longest, failed = asyncio.ensure_future(work()), 0.0, 0
        while not working.done():
            at = time.monotonic()
            try:
                await small.put("small", "")
            except aegis.AegisError:
                failed += 1
            longest = max(longest, time.monotonic() - at)
            await asyncio.wait([working], timeout=0.1)
        try:
            working.result()
        except aegis.AegisError:
            failed += 1
        seconds, received = time.monotonic() - began, received_bytes() - before
        elections, lost = (nodes.count_lines(text) - earlier for text, earlier in lines.items())
        ratios = received.total() / needed_bytes, max(received.values()) / (count * VALUE_BYTES)
        return Figures(load, mbits, seconds, elections, lost, failed, longest, *ratios)


@contextlib.contextmanager
def new_nodes(options: argparse.Namespace) -> Iterator[Nodes]:
    """Yield nodes in a temporary directory, and kill them in the end."""
    with tempfile.TemporaryDirectory(prefix="slow-links-", ignore_cleanup_errors=True) as folder:
        nodes = Nodes(Path(folder), options)
        try:
            yield nodes
        finally:
            nodes.kill()
            for log in Path(folder).glob("*.log") if options.logs else ():
                shutil.copy(log, options.logs)


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mbits", nargs="+", type=float, default=[2, 5, 20], help="rates in Mbit/s (2 5 20)")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS), help="default: all")
    parser.add_argument("--mebibytes", type=int, default=3, help="the size of each load (3)")
    parser.add_argument("--tls", action="store_true", help="encrypt all connections")
    parser.add_argument("--flags", default="", help="further flags of the nodes, such as --flags='--shards 4'")
    parser.add_argument("--aegis", default=Path(sys.executable).with_name("aegis"), help="the nodes' command")
    parser.add_argument("--logs", type=Path, metavar="DIRECTORY", help="keep the logs of the last run")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the figures")
    options = parser.parse_args()
    if os.geteuid() or not all(map(shutil.which, ("unshare", "ip", "tc"))):
        parser.error("this needs root, and the programs unshare, ip and tc (Debian: util-linux, iproute2)")
    if _INSIDE not in os.environ:  # private networks and mounts, whose processes end with this one
        command = ["unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child", *sys.orig_argv]
        os.execvpe(command[0], command, {**os.environ, _INSIDE: "1"})
    options.aegis = os.path.abspath(options.aegis)
    make_network()
    print("| Load | Mbit/s | Seconds | Elections | Lost contacts | Failed calls | Longest small write, s ", end="")
    print("| All bytes / needed | To one follower / needed |")
    print("| --- |" + " ---: |" * (len(Figures._fields) - 1), flush=True)
    results = []
    for load in options.loads:
        for mbits in options.mbits:
            with new_nodes(options) as nodes:
                results.append(row := asyncio.run(measure(load, mbits, nodes, options.mebibytes)))
            print("| {} | {:g} | {:.1f} | {} | {} | {} | {:.2f} | {:.2f} | {:.2f} |".format(*row), flush=True)
    if options.json:
        options.json.write_text(json.dumps([row._asdict() for row in results], indent=1) + "\n")


if __name__ == "__main__":
    main()
