"""gRPC beyond the contract: foreign stubs, health, proxies, callers of the wrong kind, limits and TLS."""

import asyncio
import contextlib
import importlib
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import grpc
import msgspec
import pytest
from grpc_tools import protoc

import aegis_replication as aegis
from aegis_replication._core.protocol import wire
from aegis_replication._tools.harness.processes import free_ports
from aegis_replication.config.loading import load_config
from aegis_replication.errors import ConfigError, ProtocolError, Refused, Unavailable
from aegis_replication.transport.accepted_client import PortLimits
from aegis_replication.transport.certificates import Authority
from aegis_replication.transport.client_connection import connect_tcp
from aegis_replication.transport.grpc import health, server
from aegis_replication.transport.grpc.messages import CHUNK_BYTES, decode_field, encode_field
from aegis_replication.transport.keepalive import PEER_SILENCE_MAX
from aegis_replication.transport.kinds import is_grpc
from aegis_replication.transport.tls import Certified, Credentials, Tls
from tests.support import variants

pytestmark = pytest.mark.linux

HUNG_SECONDS = 60.0
EXCHANGE, CHECK, WATCH = "/aegis.v1.Node/Exchange", "/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"
HELLO = wire.Hello("client", 2, 2)
DIRECT = [("grpc.enable_http_proxy", 0)]
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes.fromhex("000000 04 00 00000000")


@pytest.fixture
def transport_kind() -> str:
    return "grpc"


async def connect(address: str, kind: Any = "grpc", **options: Any) -> Any:
    """Return a client's connection after its handshake."""
    ignoring = {"on_replies": lambda _: None, "on_lost": lambda _: None}
    return await connect_tcp(address, HELLO, timeout=HUNG_SECONDS, kind=kind, **ignoring | options)


# --- other programs' gRPC ---


@pytest.fixture(scope="module")
def stubs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Any, Any]:
    """The classes Chunk and NodeStub, as protoc makes them of docs/internals/wire.md."""
    page = (Path(__file__).parents[3] / "docs" / "internals" / "wire.md").read_text(encoding="utf-8")
    folder = tmp_path_factory.mktemp("stubs")
    (folder / "node.proto").write_text(re.findall(r"```proto\n(.*?)```", page, re.DOTALL)[0])
    assert not protoc.main(["", f"-I{folder}", f"--python_out={folder}", f"--grpc_python_out={folder}", "node.proto"])
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        return importlib.import_module("node_pb2").Chunk, importlib.import_module("node_pb2_grpc").NodeStub


@variants.quick("uvloop")
async def test_stubs_generated_from_documented_proto_can_call_a_node(stubs: Any) -> None:
    chunk, stub = stubs
    address = f"127.0.0.1:{free_ports(1)[0]}"
    hello = b"\xffAEGIS\r\n\x1a" + msgspec.msgpack.encode({"role": "client", "lowest": 2, "highest": 2})
    status = bytes([18]) + bytes(4) + (7).to_bytes(8, "little")
    sent = b"".join(len(each).to_bytes(4, "little") + each for each in (hello, status))

    async with (
        aegis.open(None, listen=address, transport="grpc"),
        grpc.aio.insecure_channel(address, DIRECT) as channel,
    ):
        call, received = stub(channel).Exchange(), b""
        for part in (sent[:5], b"", sent[5:]):
            await call.write(chunk(data=part))
        while len(packets := wire.split_packets(received, CHUNK_BYTES)[0]) < 2:
            received += (await call.read()).data
        await call.done_writing()
        assert await call.code() == grpc.StatusCode.OK
        for service in (b"liveness", b"readiness"):
            assert await channel.unary_unary(CHECK)(encode_field(service)) in (health.SERVING, health.NOT_SERVING)

    request, outcome, body = wire.decode_reply(packets[1])
    assert (request, outcome, msgspec.msgpack.decode(body)["node"]) == (7, wire.OK, "n1")


def test_chunk_encoding_matches_protobuf(stubs: Any) -> None:
    random = Random(22)

    for data in map(random.randbytes, (1, 127, 128, 16_384, CHUNK_BYTES)):
        assert encode_field(data) == stubs[0](data=data).SerializeToString()
        assert decode_field(b"\x10\x96\x01" + encode_field(data) + b"\x1a\x01x\x25abcd") == data
    for _ in range(2000):
        with contextlib.suppress(ProtocolError):
            decode_field(random.randbytes(random.randrange(12)))


@variants.quick("uvloop")
async def test_health_service_supports_check_and_limited_watches(sandbox: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "WATCH_SECONDS", 0.001)
    monkeypatch.setattr(health, "CALLS_MAX", 2)
    port, reasons = await sandbox.peers_port({}), {"leader": "none is known"}
    port.server.health.checks["readiness"] = lambda: reasons

    async with grpc.aio.insecure_channel(port.address, DIRECT) as channel:
        check, watch = channel.unary_unary(CHECK), channel.unary_stream(WATCH)
        watching = watch(b"\n\treadiness")
        assert await watching.read() == b"\x08\x02"
        assert await watch(b"").code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await check(b"") == b"\x08\x01"
        assert await check(b"\n\x01x").code() == grpc.StatusCode.NOT_FOUND
        reasons["leader"] = ""
        assert await watching.read() == b"\x08\x01"


async def test_frequent_http2_pings_are_allowed(sandbox: Any) -> None:
    port = await sandbox.clients_port()
    sandbox.kind = "tcp"
    caller = await sandbox.stranger(port.address, PREFACE)

    for number in range(20):
        await caller.send(bytes.fromhex("000008 06 00 00000000") + number.to_bytes(8))
        await caller.reader.readuntil(bytes.fromhex("000008 06 01 00000000") + number.to_bytes(8))


@pytest.mark.long
@pytest.mark.parametrize(
    ("message", "code"),
    [
        pytest.param(b"\x0a\x05ab", "INVALID_ARGUMENT", id="no-chunk"),
        pytest.param(encode_field(bytes(CHUNK_BYTES + 100)), "RESOURCE_EXHAUSTED", id="too-large"),
        pytest.param(encode_field(b"GET / HTTP/1.1\r\n"), "OK", id="no-handshake"),
        pytest.param(encode_field(PREFACE), "OK", id="nested"),
    ],
)
async def test_a_bad_message_ends_only_its_call(sandbox: Any, until: Any, message: bytes, code: str) -> None:
    port = await sandbox.clients_port()

    async with grpc.aio.insecure_channel(port.address, DIRECT) as channel:
        call = channel.unary_stream(EXCHANGE)(message)
        assert (await call.code()).name == code

    await until(lambda: not port.open_connections)
    await sandbox.client(port.address)


# --- the wrong kind ---


@variants.quick("asyncio-grpc-tcp-grpc://", "uvloop-tcp-grpc-aegis://")
@pytest.mark.parametrize(("transport_kind", "used", "cure"), [("grpc", "tcp", "grpc://"), ("tcp", "grpc", "aegis://")])
async def test_transport_mismatch_error_names_the_transport_to_use(sandbox: Any, used: str, cure: str) -> None:
    port = await sandbox.clients_port()

    with pytest.raises(Refused, match=f"{port.address}: the node speaks .*: connect with {cure}"):
        await connect(port.address, used)


@variants.quick("uvloop-both")
@pytest.mark.parametrize("transport_kind", ["both"])
async def test_dual_port_serves_tcp_and_grpc_clients(sandbox: Any) -> None:
    port = await sandbox.clients_port()

    for sandbox.kind in ("tcp", "grpc"):
        await sandbox.client(port.address)

    assert [is_grpc(each.transport) for each in port.connections.values()] == [False, True]


@variants.quick("asyncio-tcp-grpc", "uvloop-grpc-grpc")
@pytest.mark.parametrize(("called", "caller"), [("tcp", "grpc"), ("grpc", "tcp"), ("grpc", "grpc")])
async def test_peers_use_grpc_only_if_both_support_it(sandbox: Any, until: Any, called: str, caller: str) -> None:
    sandbox.kind = called
    first = await sandbox.peers_port({})

    sandbox.kind = caller
    second = await sandbox.peers_port({"n1": first.address}, own=sandbox.own("n2"))
    await until(second.connected)

    assert is_grpc(first.accepted["n2"].transport) == (called == caller)


async def test_http_1_server_is_identified_in_the_error(sandbox: Any) -> None:
    async def serve(caller: Any) -> None:
        await caller.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await caller.read_to_end()

    with pytest.raises(Unavailable, match=r"not HTTP/2.*HTTP/1\.1"):
        await connect(await sandbox.server(serve))


def test_missing_grpc_extra_error_gives_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "grpc", None)

    for door in (
        lambda: aegis.connect("grpc://127.0.0.1"),
        lambda: aegis.open(None, transport="grpc"),
        lambda: aegis.transport.GrpcPeerTransport,
        lambda: load_config(None, flags={"transport.kind": "grpc"}),
    ):
        with pytest.raises(ConfigError, match=re.escape("pip install 'aegis-replication[grpc]'")):
            door()


# --- proxies, and peers that hang ---


@contextlib.asynccontextmanager
async def proxy_to(address: str, cut: asyncio.Event, service: str = "aegis.v1.Node") -> AsyncIterator[str]:
    """Yield the address of a proxy that forwards calls of `service` over one connection, and ends them at `cut`."""

    async def forward(messages: AsyncIterator[bytes], context: Any) -> None:
        call = channel.stream_stream(EXCHANGE)(messages)
        await context.write(await call.read())
        await cut.wait()
        call.cancel()
        await context.abort(grpc.StatusCode.UNAVAILABLE, "upstream request timeout")

    methods = {"Exchange": grpc.stream_stream_rpc_method_handler(forward)}
    proxy = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(service, methods)])
    port = proxy.add_insecure_port("127.0.0.1:0")
    async with grpc.aio.insecure_channel(address, DIRECT) as channel:
        await proxy.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            await proxy.stop(None)


@variants.quick("uvloop")
async def test_stream_cut_by_proxy_is_reported_as_proxy_timeout(
    sandbox: Any, until: Any, caplog: pytest.LogCaptureFixture
) -> None:
    port, cut, lost = await sandbox.clients_port(), asyncio.Event(), []

    async with proxy_to(port.address, cut) as address:
        for _ in range(2):
            await connect(address, on_lost=lost.append)
        assert len(port.connections) == 2
        cut.set()
        await until(lambda: len(lost) == 2 and not port.connections)

    for text in (*lost, caplog.text):
        assert re.search("a proxy cut the gRPC stream .*upstream request timeout.*time limits", text)


async def test_proxy_without_route_is_explained_to_tcp_and_grpc_clients(sandbox: Any) -> None:
    port = await sandbox.clients_port()

    async with proxy_to(port.address, asyncio.Event(), service="other") as address:
        with pytest.raises(Unavailable, match="a proxy must route"):
            await connect(address)

    async def serve(caller: Any) -> None:
        await caller.send(PREFACE[-9:])
        await caller.read_to_end()

    with pytest.raises(ProtocolError, match="connect with grpc://"):
        await connect(await sandbox.server(serve), "tcp")


async def test_proxy_environment_variables_are_ignored(sandbox: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    port = await sandbox.clients_port()
    monkeypatch.setenv("no_grpc_proxy", "")
    monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{free_ports(1)[0]}")

    await sandbox.client(port.address)


@variants.quick("asyncio")
async def test_hung_peer_is_disconnected_and_redialed(sandbox: Any, until: Any) -> None:
    first = await sandbox.peers_port({})
    second = await sandbox.peers_port({"n1": first.address}, own=sandbox.own("n2"))
    await until(second.connected)

    first.accepted["n2"].transport.pause_reading()
    for _ in range(PEER_SILENCE_MAX + 1):
        second.check_alive()

    assert sandbox.heard.down == ["n1"]
    await until(second.connected)


# --- limits ---


@variants.quick("asyncio")
async def test_streams_count_towards_per_address_connection_limit(sandbox: Any) -> None:
    port = await sandbox.clients_port(limits=PortLimits(connections_per_address=1))
    port._timer.cancel()
    await sandbox.client(port.address)

    with pytest.raises(Unavailable, match="1 connections from your address"):
        await connect(port.address)

    assert [each.remote for each in port.connections.values()] == ["127.0.0.1"]


@variants.quick("uvloop")
async def test_connections_without_streams_do_not_block_peers(sandbox: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "UNUSED_MAX", 3)
    port = await sandbox.peers_port({})
    await sandbox.peer(port.address, node="n3")

    sandbox.kind = "tcp"
    for _ in range(6):
        await (await sandbox.stranger(port.address, PREFACE)).read(9)
    sandbox.kind = "grpc"
    await sandbox.peer(port.address)

    assert len(port.server.unused) <= 2
    assert sorted(port.accepted) == ["n2", "n3"]


async def test_direct_call_to_internal_grpc_server_is_refused(sandbox: Any) -> None:
    port = await sandbox.clients_port()

    async with grpc.aio.insecure_channel(port.server._target, DIRECT) as channel:
        call = channel.stream_stream(EXCHANGE)()

        assert await call.details() == "connect to the node's port"


# --- TLS ---


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority.create(tmp_path / "certs")


def credentials(authority: Authority, role: Any, name: str, **settings: Any) -> Credentials:
    """Return the credentials of a new certificate."""
    return Credentials(Tls(authority.issue(role, name).cert, **settings), name if role == "node" else "")


@pytest.mark.long
async def test_a_stream_has_the_certificate_of_its_connection(sandbox: Any, authority: Authority) -> None:
    port = await sandbox.clients_port(credentials=credentials(authority, "node", "n1"))
    bob = authority.issue("client", "bob")
    shown = grpc.ssl_channel_credentials(*(path.read_bytes() for path in (authority.own.cert, bob.key, bob.cert)))

    own = await connect(port.address, credentials=credentials(authority, "client", "alice"))
    async with grpc.aio.secure_channel(port.address, shown, DIRECT) as channel:
        call = channel.stream_stream(EXCHANGE)()
        await call.write(encode_field(wire.encode_hello(HELLO)))
        await call.read()
        certified = [each.certified for each in port.connections.values()]
    own.close()

    assert certified == [Certified("alice", "client"), Certified("bob", "client")]


@pytest.mark.long
async def test_required_tls_rejects_untrusted_clients_but_answers_health_checks(
    sandbox: Any, authority: Authority, tmp_path: Path
) -> None:
    port = await sandbox.clients_port(credentials=credentials(authority, "node", "n1"))
    ca = tmp_path / "certs" / "ca.crt"
    foreign = credentials(Authority.create(tmp_path / "other"), "client", "eve", ca=ca)

    for shown, why in (
        (None, "requires TLS"),
        (Credentials(Tls(ca=ca)), "requires a certificate"),
        (foreign, "refuses this side's"),
    ):
        with pytest.raises(Refused, match=why):
            await connect(port.address, credentials=shown)
    async with grpc.aio.insecure_channel(port.address, DIRECT) as channel:
        assert await channel.unary_unary(CHECK)(b"") == health.SERVING

    assert port.statistics().accepted == 0


@variants.quick("asyncio-clients")
@pytest.mark.parametrize("door", ["clients", "peers"])
async def test_unauthenticated_caller_cannot_buffer_large_partial_messages(
    sandbox: Any, authority: Authority, door: str
) -> None:
    own = credentials(authority, "node", "n1")
    port = await (sandbox.peers_port({}, credentials=own) if door == "peers" else sandbox.clients_port(credentials=own))
    fields = {":method": "POST", ":scheme": "http", ":path": EXCHANGE, ":authority": "n1", "te": "trailers"}
    head = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items()).encode()
    frames = [(b"\1\4", head), (b"\0\0", CHUNK_BYTES.to_bytes(5)), *[(b"\0\0", bytes(16_000))] * 2]
    sent = b"".join(len(body).to_bytes(3) + kind + b"\0\0\0\1" + body for kind, body in frames)

    sandbox.kind = "tcp"
    await (await sandbox.stranger(port.address, PREFACE + sent)).read_to_end()

    assert port.counts["refused"] == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("role", "name", "why"), [("client", "n2", "which is not a node"), ("node", "n3", "not to 'n2'")]
)
async def test_a_peer_needs_its_own_certificate(
    sandbox: Any, until: Any, authority: Authority, caplog: pytest.LogCaptureFixture, role: str, name: str, why: str
) -> None:
    first = await sandbox.peers_port({}, credentials=credentials(authority, "node", "n1"))

    await sandbox.peers_port(
        {"n1": first.address}, own=sandbox.own("n2"), credentials=credentials(authority, role, name)
    )
    await until(lambda: why in caplog.text)

    assert not first.accepted


@pytest.mark.long
async def test_node_preferring_tls_connects_to_plaintext_peer(sandbox: Any, until: Any, authority: Authority) -> None:
    first = await sandbox.peers_port({}, credentials=credentials(authority, "node", "n1", mode="prefer"))
    second = await sandbox.peers_port({"n1": first.address}, own=sandbox.own("n2"))

    first.set_peers({"n2": second.address})
    await until(lambda: first.connected() and second.connected())

    assert is_grpc(first.accepted["n2"].transport)
    assert is_grpc(second.accepted["n1"].transport)


@pytest.mark.long
async def test_certificate_rotation_keeps_existing_streams(sandbox: Any, authority: Authority, tmp_path: Path) -> None:
    port = await sandbox.clients_port(credentials=credentials(authority, "node", "n1"))
    before = await connect(port.address, credentials=credentials(authority, "client", "alice"))

    (tmp_path / "certs").rename(tmp_path / "former")
    renewed = Authority.create(tmp_path / "certs")
    renewed.issue("node", "n1")
    after = await connect(port.address, credentials=credentials(renewed, "client", "bob"))

    assert len(port.connections) == 2
    before.close()
    after.close()
