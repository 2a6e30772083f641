"""Tests of TLS on the client and peer ports: authentication, modes and handshake limits."""

import asyncio
import socket
import ssl
from random import Random
from unittest.mock import Mock, call

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._tools.harness.processes import Connection
from aegis_replication.errors import Refused, Unavailable
from aegis_replication.transport import tls_layer
from aegis_replication.transport.accepted_client import PortLimits
from aegis_replication.transport.addresses import parse_address
from aegis_replication.transport.client_connection import connect_tcp
from aegis_replication.transport.tls import Certified, Credentials, Tls, load_credentials
from aegis_replication.transport.tls_layer import is_encrypted
from tests.support import variants
from tests.support.certificate_sets import Certificates, external

HELLO = wire.Hello("client", 2, 2)
BEGUN = b"\x16\x03\x01\x02\x00\x01"  # the first bytes of a TLS handshake


@pytest.fixture
def certs(tmp_path) -> Certificates:
    return Certificates(tmp_path / "certs")


@pytest.fixture
async def dial(sandbox):
    async def connect(port, tls, on_replies=print):
        made = await connect_tcp(
            port.address,
            HELLO,
            timeout=60,
            on_replies=on_replies,
            on_lost=print,
            ping_seconds=600,
            credentials=load_credentials(tls),
        )
        sandbox.strangers.append(made)
        return made

    return connect


async def port_with(sandbox, tls, node="n1", **options):
    """Return the client port of n1, whose deadlines expire only when the test advances them."""
    port = await sandbox.clients_port(credentials=load_credentials(tls, node), **options)
    port._timer.cancel()
    return port


async def link(sandbox, caller, called, *, certified_as="n2"):
    """Return the transports of n1 and n2, of which the first dials the second."""
    second = await sandbox.peers_port({}, own=sandbox.own("n2"), credentials=load_credentials(called, certified_as))
    return await sandbox.peers_port({"n2": second.address}, credentials=load_credentials(caller, "n1")), second


@pytest.mark.long
async def test_mutual_tls_carries_any_message_size_and_identifies_client(sandbox, certs, dial, until):
    port, replies = await port_with(sandbox, certs.good("node", "n1")), []
    connection = await dial(port, certs.good("client", "alice"), replies.extend)
    bodies = [Random(size).randbytes(size) for size in (0, 1, 16_367, 16_384, 65_519, 99_000)] * 20

    for number, body in enumerate(bodies):
        connection.send(wire.encode_request(wire.COMMAND, 1, number, body))
    await until(lambda: len(sandbox.heard.requests) == len(bodies))
    for number, (_, request) in enumerate(sandbox.heard.requests):
        port.reply(1, wire.encode_reply(number, wire.OK, request.body))
    await until(lambda: len(replies) == len(bodies))

    assert [wire.decode_reply(reply)[2] for reply in replies] == bodies
    assert port.connections[1].certified == Certified("alice", "client")


@variants.quick("uvloop")
async def test_plaintext_caller_learns_nothing_about_the_node(sandbox, certs):
    credentials = Credentials(certs.good("node", "n1"), "n1")
    ports = [await port_with(sandbox, credentials.tls), await sandbox.peers_port({}, credentials=credentials)]

    for port in ports:
        told = await (await sandbox.stranger(port.address, wire.encode_hello(HELLO))).hello()

        assert told == wire.Hello(port.own.role, 2, 2, refusal=told.refusal, refusal_code=wire.REFUSED_FOR_GOOD)
        assert "requires TLS" in told.refusal


@pytest.mark.long
async def test_optional_certificates_are_still_verified(sandbox, certs, dial):
    port = await port_with(sandbox, certs.good("node", "n1", client_cert="optional"))

    await dial(port, certs.none())

    assert port.connections[1].certified is None
    with pytest.raises(Refused, match="unknown ca"):
        await dial(port, certs.foreign("client", "alice"))


@variants.quick("asyncio")
async def test_client_rejects_untrusted_or_mismatched_node_certificate(sandbox, certs, dial, tmp_path):
    alice, other = certs.good("client", "alice"), Certificates(tmp_path / "other")
    ports = {
        "is not accepted": await port_with(sandbox, other.good("node", "n1")),
        "belongs to node n2, not to 'n1'": await port_with(sandbox, certs.good("node", "n2"), "n2"),
    }

    for reason, port in ports.items():
        with pytest.raises(Refused, match=reason):
            await dial(port, alice)
        with pytest.raises(Refused, match=reason):
            await asyncio.to_thread(Connection, port.address, tls=alice, timeout=60)


@variants.quick("uvloop")
async def test_only_prefer_mode_falls_back_to_plaintext(sandbox, certs, dial, tmp_path):
    plain = await port_with(sandbox, None)
    foreign = await port_with(sandbox, Certificates(tmp_path / "other").good("node", "n1", mode="prefer"))
    prefers = certs.good("client", "alice", mode="prefer")

    with pytest.raises(Unavailable, match="no response to the TLS handshake"):
        await dial(plain, certs.none())
    with pytest.raises(Unavailable, match="no response to the TLS handshake"):
        await asyncio.to_thread(Connection, plain.address, tls=certs.none(), timeout=60)
    with pytest.raises(Refused):
        await dial(foreign, prefers)
    await dial(plain, prefers)

    assert (plain.counts["accepted"], foreign.counts["accepted"]) == (1, 0)


@variants.quick("asyncio-prefer require")
@pytest.mark.parametrize("modes", ["off prefer", "prefer off", "prefer prefer", "prefer require", "require prefer"])
async def test_peers_in_adjacent_tls_modes_connect_and_encrypt_if_possible(sandbox, certs, until, modes):
    settings = [
        None if mode == "off" else certs.good("node", f"n{i}", mode=mode) for i, mode in enumerate(modes.split(), 1)
    ]
    first, second = await link(sandbox, *settings)
    body = Random(1).randbytes(900_000)

    await until(first.connected)
    first.send("n2", wire.LENGTH.pack(len(body) + 1) + bytes([wire.APPEND]) + body, bulk=True)
    await until(lambda: sandbox.heard.packets)

    assert sandbox.heard.packets == [("n1", wire.APPEND, body)]
    assert is_encrypted(second.accepted["n1"].transport) == ("off" not in modes)


@variants.quick("asyncio")
async def test_dialed_peer_with_another_nodes_certificate_is_rejected(sandbox, certs, until, caplog):
    first, second = await link(sandbox, certs.good("node", "n1"), certs.good("node", "n3"), certified_as="n3")

    await until(lambda: first.connected() or "belongs to node n3, not to 'n2'" in caplog.text)

    assert not first.connected()
    assert not second.accepted


@variants.quick("asyncio")
async def test_plaintext_handshake_resembling_tls_prefix_is_accepted(sandbox, certs):
    port = await port_with(sandbox, certs.good("node", "n1", mode="prefer"))
    hellos = (wire.encode_hello(wire.Hello("client", 2, 2, python="x" * size)) for size in range(800))

    caller = await sandbox.stranger(port.address, next(each for each in hellos if each.startswith(BEGUN[:2])))

    assert (await caller.hello()).node == "n1"


@pytest.mark.long
async def test_tls_1_2_is_accepted_only_when_allowed(sandbox, certs):
    strict = await port_with(sandbox, certs.good("node", "n1"))
    lenient = await port_with(sandbox, certs.good("node", "n1", version_min="1.2"))
    context = Credentials(certs.good("client", "alice", version_min="1.2")).current().dialing
    context.maximum_version = ssl.TLSVersion.TLSv1_2

    def version(port) -> str:
        with context.wrap_socket(socket.create_connection(parse_address(port.address, what=""), 60)) as wrapped:
            return wrapped.version()

    assert await asyncio.to_thread(version, lenient) == "TLSv1.2"
    with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
        await asyncio.to_thread(version, strict)


@pytest.mark.long
async def test_tampered_tls_record_closes_the_connection(sandbox, certs, dial, until):
    port = await port_with(sandbox, certs.good("node", "n1"))
    layer = (await dial(port, certs.good("client", "alice"))).transport
    layer._tls.write(wire.encode_request(wire.COMMAND, 1, 1, b"pay 100"))
    record = bytearray(layer._outgoing.read())

    record[-20] ^= 1
    layer._socket.write(record)
    await until(lambda: sandbox.heard.gone)

    assert not sandbox.heard.requests


@pytest.mark.long
async def test_limits_and_deadlines_cover_the_tls_handshake(sandbox, certs, dial, until):
    port = await port_with(sandbox, certs.good("node", "n1"), limits=PortLimits(connections_per_address=3))
    slow = [await sandbox.stranger(port.address, first) for first in (b"", BEGUN[:1], BEGUN)]
    await until(lambda: len(port.open_connections) == 3)

    with pytest.raises(Unavailable, match="from your address"):
        await dial(port, certs.good("client", "alice"))
    for _ in range(port.limits.handshake):
        port.check_deadlines()

    assert [await each.read_to_end() for each in slow] == [b""] * 3


@variants.quick("asyncio")
async def test_a_tls_handshake_is_bounded_in_bytes(sandbox, certs, caplog):
    port = await port_with(sandbox, certs.good("node", "n1"))
    record = b"\x16\x03\x01\x40\x00" + b"\x01\x01\x00\x00" * 4096  # a quarter of a ClientHello of 64 KiB

    await (await sandbox.stranger(port.address, record * 3)).read_to_end()

    assert "a TLS handshake of more than 32,768 bytes" in caplog.text


@pytest.mark.long
async def test_request_in_the_same_read_as_the_end_of_the_handshake_is_not_limited(certs):
    protocol, connection, request = Mock(), Mock(is_closing=lambda: False), bytes(3 * tls_layer.HANDSHAKE_BYTES_MAX)
    layer = tls_layer.with_tls(lambda: protocol, Credentials(certs.good("node", "n1"), "n1"), pytest.fail)()
    layer.connection_made(connection)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = Credentials(certs.good("client", "alice")).current().dialing.wrap_bio(incoming, outgoing)
    connection.write = incoming.write
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    layer.data_received(outgoing.read())
    await asyncio.sleep(0)
    client.do_handshake()
    client.write(request)

    layer.data_received(outgoing.read())
    await asyncio.sleep(0)

    protocol.data_received.assert_called_once_with(request)
    assert connection.method_calls == [call.pause_reading(), call.resume_reading()]


@pytest.mark.long
async def test_unfinished_tls_handshakes_are_evicted_for_new_clients(sandbox, certs, dial, until, monkeypatch):
    monkeypatch.setattr(tls_layer, "HANDSHAKES_MAX", 2)
    port = await port_with(sandbox, certs.good("node", "n1"))
    for _ in range(5):
        await sandbox.stranger(port.address, BEGUN)
    await until(lambda: port.counts["refused"] == 3)

    await dial(port, certs.good("client", "alice"))

    assert port.counts["refused"] == 4


async def test_handshake_burst_is_spread_over_event_loop_iterations(certs):
    acceptor, steps, seen = tls_layer.with_tls(asyncio.Protocol, Credentials(certs.none()), print), [], []

    for _ in range(5):
        layer = acceptor()
        layer.advance_handshake = lambda: steps.append(1)
        layer.data_received(BEGUN)
    for _ in range(3):
        await asyncio.sleep(0)
        seen.append(len(steps))

    assert seen == [2, 4, 5]


@pytest.mark.long
async def test_tls_client_on_peer_port_gets_wrong_port_error(sandbox, certs, dial):
    port = await sandbox.peers_port({}, credentials=Credentials(certs.good("node", "n1"), "n1"))

    with pytest.raises(Refused, match="port for peers"):
        await dial(port, certs.good("client", "alice"))


@variants.quick("uvloop")
async def test_trusting_intermediate_ca_excludes_its_sibling_and_root(sandbox, dial, tmp_path):
    root = external(tmp_path / "root.crt", "CN=root")
    own, sibling = (external(tmp_path / f"{name}.crt", f"CN={name}", root) for name in ("ca", "sibling"))
    port = await port_with(sandbox, Tls(external(tmp_path / "n1.crt", "CN=n1,OU=aegis-node", own)))

    await dial(port, Tls(external(tmp_path / "a.crt", "CN=a,OU=aegis-client", own)))

    for issuer in (sibling, root):
        with pytest.raises(Refused, match="unknown ca"):
            await dial(port, Tls(external(tmp_path / "a.crt", "CN=a,OU=aegis-client", issuer)))


@pytest.mark.long
async def test_peer_host_name_is_sent_as_sni(sandbox, certs, until):
    first, second = (Credentials(certs.good("node", name), name) for name in ("n1", "n2"))
    names = []
    second.current().accepting["peers"].sni_callback = lambda _socket, name, _context: names.append(name)
    called = await sandbox.peers_port({}, own=sandbox.own("n2"), credentials=second)

    caller = await sandbox.peers_port({"n2": called.address.replace("127.0.0.1", "localhost")}, credentials=first)
    await until(caller.connected)

    assert set(names) == {"localhost"}
