"""Fixtures for the transport tests: both event loops, raw sockets, and waiting for a condition."""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from random import Random
from typing import Any

import pytest

from aegis_replication._base.ids import NodeId
from aegis_replication._core.protocol.wire import Hello, Limits, Request, encode_hello
from aegis_replication._server.assembly import port_factories
from aegis_replication.transport.dialing import connect_by
from aegis_replication.transport.handshake import take_hello
from aegis_replication.transport.kinds import TransportKind, wait_streams_closed
from aegis_replication.transport.names import NAMES
from aegis_replication.transport.tcp_clients import TcpClientPort
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from tests.support.free_ports import NOBODY

HUNG_SECONDS = 60.0  # says "hung", measures nothing
LIMITS = Limits(request_bytes=100_000, packet_bytes=1_000_000)


@pytest.hookimpl(optionalhook=True)  # older pytest-asyncio has no such hook: then on asyncio's loop alone
def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    factories: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {"asyncio": asyncio.new_event_loop}
    try:
        import uvloop
    except ImportError:  # not on this platform
        pass
    else:
        factories["uvloop"] = uvloop.new_event_loop
    return factories


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(HUNG_SECONDS):
        while not condition():  # noqa: ASYNC110 - any state may be waited for, not only an event
            await asyncio.sleep(0.002)


class Heard:
    """A handler that records the callbacks of a node's transport and client port."""

    def __init__(self) -> None:
        self.packets: list[tuple[NodeId, int, bytes]] = []
        self.up: list[Hello] = []
        self.down: list[NodeId] = []
        self.congested: list[NodeId] = []
        self.requests: list[tuple[int, Request]] = []
        self.gone: list[int] = []

    def on_peer_packet(self, source: NodeId, kind: int, body: bytes) -> None:
        self.packets.append((source, kind, body))

    def judge_peer(self, hello: Hello) -> str:
        return ""

    def on_peer_refused(self, hello: Hello) -> None:
        pass

    def on_peer_called(self, hello: Hello) -> None:
        pass

    def on_peer_up(self, hello: Hello) -> None:
        self.up.append(hello)

    def on_peer_down(self, peer: NodeId) -> None:
        self.down.append(peer)

    def on_peer_congested(self, peer: NodeId) -> None:
        self.congested.append(peer)

    def on_requests(self, connection: int, requests: Sequence[Request]) -> None:
        self.requests += [(connection, request) for request in requests]

    def on_client_gone(self, connection: int) -> None:
        self.gone.append(connection)


class Stranger:
    """A raw socket or gRPC stream that sends and reads arbitrary bytes."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def connect(cls, address: str, kind: TransportKind = "tcp") -> "Stranger":
        made: list[Stranger] = []
        protocol = asyncio.StreamReaderProtocol(asyncio.StreamReader(), lambda *ends: made.append(cls(*ends)))
        await connect_by(kind, lambda: protocol, address, address.rpartition(":")[0], None)
        return made[0]

    async def send(self, data: bytes) -> None:
        self.writer.write(data)
        try:
            await self.writer.drain()
        except ConnectionError:  # it was closed on us: what tests look for, by `read_to_end`
            pass

    async def hello(self) -> Hello:
        """Read the other side's handshake."""
        buffer = bytearray()
        async with asyncio.timeout(HUNG_SECONDS):
            while (hello := take_hello(buffer)) is None:
                data = await self.reader.read(1)
                assert data, "closed before the handshake"
                buffer += data
        return hello

    async def read(self, size: int) -> bytes:
        async with asyncio.timeout(HUNG_SECONDS):
            return await self.reader.readexactly(size)

    async def read_to_end(self) -> bytes:
        """Read until the other side closes, and return the bytes."""
        data = b""
        try:
            async with asyncio.timeout(HUNG_SECONDS):
                while more := await self.reader.read(65536):
                    data += more
        except ConnectionError:
            pass
        return data

    def close(self) -> None:
        self.writer.transport.abort()


class Sandbox:
    """Creates transports, client ports, raw connections and misbehaving servers, and closes them all."""

    def __init__(self, kind: TransportKind = "tcp") -> None:
        self.kind = kind
        self.heard = Heard()
        self._closing: list[Callable[[], Awaitable[object]]] = []
        self.strangers: list[Stranger] = []

    def own(self, node: NodeId = "n1", **facts: Any) -> Hello:
        return Hello(**{"role": "peer", "lowest": 2, "highest": 2, "cluster": "c", "node": node, "incarnation": 1,
                        "client_address": "127.0.0.1:7777", "limits": LIMITS, **facts})  # fmt: skip

    async def peers_port(self, peers: Mapping[NodeId, str] | None = None, **options: Any) -> TcpPeerTransport:
        """Start the peer transport of node n1. It lists n2, which exists only if the test plays it."""
        own = options.pop("own", self.own())
        known = {"n2": NOBODY} if peers is None else peers
        transport = port_factories(self.kind)[0](own, known, listen="127.0.0.1:0", random=Random(7), **options)
        await transport.start(self.heard)
        transport._timer.cancel()  # tests check for signs of life themselves: a busy machine must not end a connection
        self._closing.append(transport.stop)
        return transport

    async def clients_port(self, **options: Any) -> TcpClientPort:
        """Start the client port of node n1."""
        client_port = port_factories(self.kind)[1](
            self.own(), listen="127.0.0.1:0", peer_address="127.0.0.1:6666", **options
        )
        await client_port.start(self.heard)
        client_port._timer.cancel()  # tests check the deadlines themselves
        self._closing.append(client_port.stop)
        return client_port

    async def stranger(self, address: str, first: bytes = b"", *, kind: TransportKind | None = None) -> Stranger:
        stranger = await Stranger.connect(address, kind or self.kind)
        self.strangers.append(stranger)
        if first:
            await stranger.send(first)
        return stranger

    async def peer(self, address: str, **facts: Any) -> Stranger:
        """Return a raw connection that completed the handshake as n2."""
        stranger = await self.stranger(address, encode_hello(self.own(**{"node": "n2", "target": "n1", **facts})))
        assert not (await stranger.hello()).refusal
        return stranger

    async def client(self, address: str) -> Stranger:
        """Return a raw connection that completed the handshake as a client."""
        stranger = await self.stranger(address, encode_hello(Hello("client", 2, 2)))
        assert not (await stranger.hello()).refusal
        return stranger

    async def server(self, serve: Callable[[Stranger], Awaitable[None]]) -> str:
        """Start a server that handles each connection with `serve` and then closes it. Return its address."""
        tasks: set[asyncio.Task[None]] = set()

        async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            tasks.add(task)
            try:
                await serve(Stranger(reader, writer))
            except ConnectionError, asyncio.CancelledError, asyncio.IncompleteReadError, AssertionError:
                pass
            finally:
                tasks.discard(task)
                writer.transport.abort()

        server = await asyncio.start_server(handle, "127.0.0.1", 0)

        async def close() -> None:
            server.close()
            for task in list(tasks):
                task.cancel()
            if tasks:
                await asyncio.wait(list(tasks))

        self._closing.append(close)
        return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"

    async def close(self) -> None:
        for stranger in self.strangers:
            stranger.close()
        for close in reversed(self._closing):
            await close()
        await wait_streams_closed()
        await asyncio.sleep(0)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run the tests with hostile callers over gRPC too, in `make test-long`, unless they are marked `tcp_only`."""
    is_hostile = metafunc.definition.path.name.startswith("test_hostile_") and "sandbox" in metafunc.fixturenames
    if is_hostile and not metafunc.definition.get_closest_marker("tcp_only"):
        metafunc.parametrize("transport_kind", ["tcp", pytest.param("grpc", marks=pytest.mark.long)])


@pytest.fixture
def transport_kind() -> TransportKind:
    """The transport of the sandbox's ports and strangers. A test may be parametrised with others."""
    return "tcp"


@pytest.fixture
async def sandbox(transport_kind: TransportKind) -> AsyncIterator[Sandbox]:
    sandbox = Sandbox(transport_kind)
    yield sandbox
    await sandbox.close()


@pytest.fixture
def until() -> Callable[[Callable[[], object]], Awaitable[None]]:
    """Return a function that waits until a condition holds. Its deadline only detects hangs."""
    return wait_until


class NameServer:
    """A fake resolver that looks names up in `addresses`, and never answers for names in `silent`."""

    def __init__(self) -> None:
        self.addresses: dict[str, list[str]] = {}
        self.silent: set[str] = set()
        self.errors: dict[str, int] = {}
        self.asked: list[str] = []
        self.ended = threading.Event()
        self._system = socket.getaddrinfo

    def getaddrinfo(self, host: Any, port: Any, *args: Any, **options: Any) -> Any:
        if host not in self.silent | self.addresses.keys() | self.errors.keys():
            return self._system(host, port, *args, **options)
        self.asked.append(host)
        if host in self.silent:
            self.ended.wait(HUNG_SECONDS)
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        if host in self.errors:
            raise socket.gaierror(self.errors[host], "an error of the name server")
        return [row for address in self.addresses[host] for row in self._system(address, port, *args, **options)]


@pytest.fixture
def name_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.ended.set()
    for name in server.addresses:
        NAMES.forget(name)
