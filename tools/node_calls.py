"""Count the function calls of a write and a read in three node processes, with cProfile.

Unlike `cost.py`, this includes sockets, heartbeats and the event loop of asyncio, so the counts depend on the speed of
the machine. Run it on an idle one. A disk on which the nodes choose background flushes adds calls to each write.
"""

import argparse
import asyncio
import os
import pstats
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

import aegis_replication as aegis

REQUESTS = 2000
VALUE = bytes(256)

_PROFILED_NODE = """
import cProfile, os, signal, sys
sys.modules["uvloop"] = None
profiles, path = [], os.environ["PROFILE"]
def toggle(*_):
    if profiles:
        profiles.pop().dump_stats(path + ".part")
        os.rename(path + ".part", path)
    else:
        profiles.append(cProfile.Profile())
        profiles[0].enable()
signal.signal(signal.SIGRTMIN, toggle)
from aegis_replication.cli.main import main
main()
"""


def free_address() -> str:
    """Return a loopback address whose port is free."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def start_nodes(directory: Path, addresses: list[str], source: str) -> dict[Path, subprocess.Popen[bytes]]:
    """Start a node for each client address. Return the processes by the file to which each writes its profile."""
    peers = {f"n{number}": free_address() for number in range(len(addresses))}
    nodes = {}
    for (name, peer_address), address in zip(peers.items(), addresses, strict=True):
        profile = directory / f"{name}.profile"
        flags = ["--name", name, "--data", str(directory / name), "--listen", address, "--peer-listen", peer_address]
        flags += ["--peers", ",".join(map("=".join, peers.items()))]
        nodes[profile] = subprocess.Popen(
            [sys.executable, "-c", _PROFILED_NODE, "node", "start", *flags],
            env=os.environ | {"PROFILE": str(profile), "PYTHONPATH": source},
            stderr=subprocess.DEVNULL,
        )
    return nodes


async def count_calls(nodes: dict[Path, subprocess.Popen[bytes]], request: Callable[[], Awaitable[object]]) -> float:
    """Return the mean number of calls in all nodes for one request."""
    for node in nodes.values():
        node.send_signal(signal.SIGRTMIN)
    for _ in range(REQUESTS):
        await request()
    for node in nodes.values():
        node.send_signal(signal.SIGRTMIN)
    async with asyncio.timeout(30):
        while not all(profile.exists() for profile in nodes):  # noqa: ASYNC110  # other processes write the files
            await asyncio.sleep(0.1)
    calls: int = pstats.Stats(*map(str, nodes)).total_calls  # type: ignore[attr-defined]
    for profile in nodes:
        profile.unlink()
    return calls / REQUESTS


async def measure(directory: Path, source: str) -> None:
    """Start three nodes, and print the counts for a write and a read."""
    addresses = [free_address() for _ in range(3)]
    nodes = start_nodes(directory, addresses, source)
    try:
        async with aegis.connect(",".join(addresses), timeout=30) as db:
            for _ in range(100):
                await db.put("key", VALUE)
            print(f"1 write: {await count_calls(nodes, lambda: db.put('key', VALUE)):,.0f} calls")
            print(f"1 read: {await count_calls(nodes, lambda: db.get('key')):,.0f} calls")
    finally:
        for node in nodes.values():
            node.kill()
            node.wait()


def main() -> None:
    """Parse the arguments and run the measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--source", default="", help="the src directory of another version, for the nodes")
    parser.add_argument("--directory", help="where the nodes keep their data (default: a temporary directory)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.directory) as directory:
        asyncio.run(measure(Path(directory), arguments.source))


if __name__ == "__main__":
    main()
