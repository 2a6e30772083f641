"""Updates of a replicated set, and the time until two nodes are equal again, beside pycrdt documents over TCP.

    python benchmarks/crdt_sync.py [--seconds 3] [--apart 100000] [-o json]

Either side has two server processes on loopback, and this process as their client. Each update adds one element.

    one_by_one_per_s   updates that one server acknowledges, with one under way; it passes each on to the other
    at_once_per_s      the same with 256 under way
    bytes_per_update   sent to the other server for one add to a set of 10,000
    seconds_to_equal   after each server has taken half of `--apart` updates alone, from when they can speak

Our nodes flush each update before they answer, and all that they learn. The pycrdt servers are the few lines below:
they keep a Map in memory only, recognise no retries, and exchange state vectors when told to. Ours have to notice by
themselves that the link is back. `make bench-peers` installs pycrdt; without it, that row is left out.
"""

import argparse
import asyncio
import sys
import tempfile
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import Any, TypeAlias

import aegis_replication as aegis
from aegis_replication._tools.harness.link_proxy import LinkProxy
from aegis_replication._tools.harness.processes import LocalProcesses
from aegis_replication.cli.loops import run
from aegis_replication.cli.output import print_rows
from aegis_replication.crdt import ORSet

AT_ONCE = 256
LARGE_SET = 10_000
SAMPLES = 200
ELEMENTS = (f"e{number}" for number in count())

Add: TypeAlias = Callable[[str], Awaitable[Any]]


async def add_many(add: Add, tasks: int, total: int, seconds: float = float("inf")) -> int:
    """Add `total` new elements, or as many as `seconds` allow, with `tasks` under way. Returns the adds per second."""
    began, added = time.perf_counter(), 0

    async def work() -> None:
        nonlocal added
        while added < total and time.perf_counter() < began + seconds:
            added += 1
            await add(next(ELEMENTS))

    await asyncio.gather(*(work() for _ in range(tasks)))
    return round(added / (time.perf_counter() - began))


async def measure_updates(add: Add, sent_bytes: Callable[[], Awaitable[int]], seconds: float) -> dict[str, Any]:
    """Return the figures of updates at one server."""
    await add_many(add, AT_ONCE, LARGE_SET)
    before = await sent_bytes()
    await add_many(add, 1, SAMPLES)
    return {
        "bytes_per_update": round((await sent_bytes() - before) / SAMPLES, 1),
        "one_by_one_per_s": await add_many(add, 1, 50_000, seconds),
        "at_once_per_s": await add_many(add, AT_ONCE, 100_000, seconds),
    }


async def measure_ours(seconds: float, apart: int) -> dict[str, Any]:
    """Return the figures of two of our nodes."""
    async with AsyncExitStack() as stack:
        cluster = LocalProcesses(Path(stack.enter_context(tempfile.TemporaryDirectory())), count=2)
        proxy = LinkProxy({name: node.peer_address for name, node in cluster.nodes.items()})
        await proxy.start()
        stack.push_async_callback(proxy.stop)
        stack.callback(cluster.kill_all)
        for node in cluster.nodes.values():
            node.peers = dict(proxy.addresses)
        cluster.start()
        await asyncio.to_thread(cluster.wait_leader)
        one, two = [
            await stack.enter_async_context(aegis.connect(each, timeout=300)) for each in cluster.endpoints.split(",")
        ]

        async def sent_bytes() -> int:
            return int((await one.status(timeout=30))[0].report["objects"]["sent_bytes"])

        figures = await measure_updates(one.crdt("set", ORSet, node="n1").add, sent_bytes, seconds)
        await two.crdt("set", ORSet, node="n2").contains("", consistency="all")
        for path in proxy.paths:
            proxy.cut(*path)
        sets = [one.crdt("apart", ORSet, node="n1"), two.crdt("apart", ORSet, node="n2")]
        await asyncio.gather(*(add_many(each.add, AT_ONCE, apart // 2) for each in sets))
        began = time.perf_counter()
        proxy.heal()
        await asyncio.gather(*(each.contains("", consistency="all") for each in sets))
        figures["seconds_to_equal"] = round(time.perf_counter() - began, 3)
        return figures | {"equal": await sets[0].value() == await sets[1].value()}


# --- pycrdt ---------------------------------------------------------------------------------------------------------


def framed(packet: bytes) -> bytes:
    """Return a packet behind its length."""
    return len(packet).to_bytes(4, "little") + packet


async def read_packet(reader: asyncio.StreamReader) -> bytes:
    """Return the next packet."""
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4), "little"))


class Line:
    """A connection to a pycrdt server, which answers in order."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer, self._waiting = writer, deque[asyncio.Future[bytes]]()
        self._reading = asyncio.create_task(self._read(reader))

    async def _read(self, reader: asyncio.StreamReader) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                answer = await read_packet(reader)
                self._waiting.popleft().set_result(answer)

    def ask(self, verb: bytes, body: bytes | str = b"") -> Awaitable[bytes]:
        """Send a request, and return its answer."""
        self._waiting.append(asyncio.get_running_loop().create_future())
        self.writer.write(framed(verb + (body.encode() if isinstance(body, str) else body)))
        return self._waiting[-1]


class Server:
    """One pycrdt document."""

    def __init__(self) -> None:
        pycrdt = import_module("pycrdt")
        self._document = pycrdt.Doc()
        self._map = self._document.get("set", type=pycrdt.Map)
        self._updates = deque[bytes](maxlen=1)
        self._subscription = self._document.observe(lambda event: self._updates.append(event.update))
        self._peer: Line | None = None
        self._sent_bytes = 0

    async def serve(self) -> None:
        """Print the port, and serve until killed."""
        server = await asyncio.start_server(self._talk, "127.0.0.1", 0)
        print(server.sockets[0].getsockname()[1], flush=True)
        await server.serve_forever()

    async def _talk(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while packet := await read_packet(reader):
                if packet[:1] == b"u":  # an update of the peer
                    self._document.apply_update(packet[1:])
                else:
                    writer.write(framed(await self._answer(packet[:1], packet[1:])))

    async def _answer(self, verb: bytes, body: bytes) -> bytes:
        match verb:
            case b"a":  # add
                self._map[body.decode()] = True
                if self._peer is not None:
                    self._peer.writer.write(packet := framed(b"u" + self._updates[0]))
                    self._sent_bytes += len(packet)
            case b"c":  # connect to the peer, and fetch what it has
                self._peer = Line(*await asyncio.open_connection("127.0.0.1", int(body)))
                self._document.apply_update(await self._peer.ask(b"d", self._document.get_state()))
            case b"d":  # the difference to a state vector
                return bytes(self._document.get_update(body))
            case b"b":
                return b"%d" % self._sent_bytes
            case b"v":
                return " ".join(sorted(self._map.keys())).encode()
        return b""


async def start_server(stack: AsyncExitStack) -> tuple[Line, bytes]:
    """Start a pycrdt server that ends with `stack`; return a connection to it, and its port."""
    process = await asyncio.create_subprocess_exec(sys.executable, __file__, "--serve", stdout=asyncio.subprocess.PIPE)
    stack.push_async_callback(process.wait)
    stack.callback(process.kill)
    assert process.stdout is not None, "the server has no output"
    port = await process.stdout.readline()
    line = Line(*await asyncio.open_connection("127.0.0.1", int(port)))
    stack.callback(line.writer.close)
    return line, port


async def measure_pycrdt(seconds: float, apart: int) -> dict[str, Any]:
    """Return the figures of two pycrdt servers."""

    async def sent_bytes() -> int:
        return int(await one.ask(b"b"))

    async with AsyncExitStack() as stack:
        (one, _), (_, port) = await start_server(stack), await start_server(stack)
        await one.ask(b"c", port)
        figures = await measure_updates(partial(one.ask, b"a"), sent_bytes, seconds)
    async with AsyncExitStack() as stack:
        (one, port_one), (two, port_two) = await start_server(stack), await start_server(stack)
        await asyncio.gather(*(add_many(partial(each.ask, b"a"), AT_ONCE, apart // 2) for each in (one, two)))
        began = time.perf_counter()
        await asyncio.gather(one.ask(b"c", port_two), two.ask(b"c", port_one))
        figures["seconds_to_equal"] = round(time.perf_counter() - began, 3)
        return figures | {"equal": await one.ask(b"v") == await two.ask(b"v")}


def main() -> None:
    """Measure as the command line says, and print a row for each system."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--apart", type=int, default=100_000)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("-o", "--output", choices=("table", "json"), default="table")
    options = parser.parse_args()
    if options.serve:
        run(Server().serve(), "auto")
    if options.seconds <= 0 or not 2 <= options.apart <= 400_000:
        parser.error("--seconds must be above 0, and --apart 2 to 400000")
    systems = {"aegis": measure_ours, "pycrdt": measure_pycrdt}
    if find_spec("pycrdt") is None:
        print("pycrdt is not installed, so it is left out: make bench-peers", file=sys.stderr)
        del systems["pycrdt"]
    rows = [
        {"system": name, "durable": name == "aegis", "updates_apart": options.apart}
        | run(measure(options.seconds, options.apart), "auto")
        for name, measure in systems.items()
    ]
    print_rows(rows, options.output, columns=list(rows[0]))


if __name__ == "__main__":
    main()
