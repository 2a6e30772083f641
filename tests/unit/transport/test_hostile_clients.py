"""Tests of the client port: garbage, floods and stalled readers don't affect other clients."""

import asyncio
import tracemalloc
from functools import partial
from typing import Any

import msgspec
import pytest

from aegis_replication._core.protocol.wire import (
    COMMAND,
    HELLO_BYTES_MAX,
    LENGTH,
    LIMIT_EXCEEDED,
    OK,
    PING,
    QUERY,
    REPLY,
    REQUEST_HEAD,
    STATUS,
    UNKNOWN,
    Hello,
    decode_reply,
    encode_hello,
    encode_reply,
    encode_request,
    split_packets,
)
from aegis_replication.transport.accepted_client import PortLimits
from tests.support import variants

REQUEST_BYTES = 100_000  # limits.request_bytes of the node under attack


def head(length: int, kind: int = COMMAND, request: int = 77) -> bytes:
    return LENGTH.pack(length) + REQUEST_HEAD.pack(kind, 0, request)


async def is_served(sandbox: Any, until: Any, address: str) -> None:
    """Assert that a well-behaved client's request reaches the node."""
    client = await sandbox.client(address)
    before = len(sandbox.heard.requests)
    await client.send(encode_request(COMMAND, 0, 1, b"served"))
    await until(lambda: len(sandbox.heard.requests) > before)
    assert sandbox.heard.requests[-1][1].body == b"served"


# --- before the handshake -------------------------------------------------------------------------------------------


@variants.quick("asyncio-tcp-http")
@pytest.mark.parametrize(
    "first",
    [
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="http"),
        pytest.param(b"*1\r\n$4\r\nPING\r\n", id="redis"),
        pytest.param(bytes(32), id="zeros"),
        pytest.param(b"\xff" * 32, id="ones"),
        pytest.param(encode_request(COMMAND, 0, 1, b"x"), id="a-request-first"),
        *[pytest.param(LENGTH.pack(n), id=f"{n}") for n in (0, 1, HELLO_BYTES_MAX + 1, 2**31 - 1, 2**32 - 1)],
    ],
)
async def test_invalid_handshake_is_closed_without_reply_and_counted(sandbox: Any, until: Any, first: bytes) -> None:
    port = await sandbox.clients_port()

    stranger = await sandbox.stranger(port.address, first)

    assert await stranger.read_to_end() == b""
    assert port.statistics().garbage == 1
    await is_served(sandbox, until, port.address)


async def test_peer_on_client_port_is_refused_with_peer_address(sandbox: Any) -> None:
    port = await sandbox.clients_port()

    stranger = await sandbox.stranger(port.address, encode_hello(sandbox.own("n2", target="n1")))

    assert (await stranger.hello()).refusal == "this is n1's port for clients: peers connect to 127.0.0.1:6666"
    assert await stranger.read_to_end() == b""


async def test_incomplete_handshakes_time_out(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    whole = encode_hello(Hello("client", 2, 2))
    strangers = [await sandbox.stranger(port.address, whole[:seen]) for seen in (0, 1, 4, 5, 20)]
    await until(lambda: len(port.open_connections) == len(strangers))

    for _ in range(5):
        port.check_deadlines()

    assert [await stranger.read_to_end() for stranger in strangers] == [b""] * len(strangers)
    assert port.statistics().late == len(strangers)
    await until(lambda: not port.open_connections)


@pytest.mark.long
@pytest.mark.tcp_only
async def test_client_is_served_despite_500_idle_connections(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()

    idle = [await sandbox.client(port.address) for _ in range(500)]
    await is_served(sandbox, until, port.address)
    for _ in range(60):
        port.check_deadlines()

    assert port.statistics().connections == len(idle) + 1
    assert port.statistics().late == 0


async def test_idle_timeout_spares_connections_with_pending_requests(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=PortLimits(idle=20))
    idle, waiting = await sandbox.client(port.address), await sandbox.client(port.address)
    await waiting.send(encode_request(COMMAND, 0, 1, b""))
    await until(lambda: sandbox.heard.requests)

    for _ in range(22):
        port.check_deadlines()
    assert await idle.read_to_end() == b""
    port.reply(sandbox.heard.requests[0][0], encode_reply(1, OK, b"\xc0"))

    assert await waiting.read(len(encode_reply(1, OK, b"\xc0"))) == encode_reply(1, OK, b"\xc0")


async def test_connection_over_limit_is_refused_with_reason(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=PortLimits(connections_per_address=3))
    kept = [await sandbox.client(port.address) for _ in range(3)]

    surplus = await sandbox.stranger(port.address, encode_hello(Hello("client", 2, 2)))
    refusal = (await surplus.hello()).refusal
    assert await surplus.read_to_end() == b""
    kept[0].close()
    await until(lambda: port.statistics().connections == 2)
    await is_served(sandbox, until, port.address)

    assert "3 connections from your address" in refusal
    assert port.statistics().surplus == (1 if sandbox.kind == "tcp" else 2)  # the connection, and its stream
    assert port.surplus_now == 0


@variants.quick("uvloop")
@pytest.mark.tcp_only
async def test_silent_connections_over_limit_are_closed_within_a_second(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=PortLimits(connections=2))
    for _ in range(2):
        await sandbox.client(port.address)

    surplus = [await sandbox.stranger(port.address) for _ in range(100)]
    await until(lambda: port.statistics().surplus == 100)
    assert len(port.open_connections) <= 2 + 65
    port.check_deadlines()
    assert port.statistics().late >= 64, "one second is enough for those above the cap"

    assert [await stranger.read_to_end() for stranger in surplus] == [b""] * 100
    await until(lambda: len(port.open_connections) == 2)


# --- requests -------------------------------------------------------------------------------------------------------


@variants.quick("uvloop-tcp-2147483647")
@pytest.mark.parametrize("length", [0, 1, 12, REQUEST_BYTES + 1, 2**31 - 1, 2**32 - 1])
async def test_invalid_request_length_is_rejected_before_buffering(sandbox: Any, until: Any, length: int) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)

    tracemalloc.start()
    await client.send(LENGTH.pack(length))
    rest = await client.read_to_end()
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()

    assert rest == b""
    assert port.statistics().garbage == 1
    assert peak_bytes < 500_000
    assert len(sandbox.heard.gone) == 1
    await is_served(sandbox, until, port.address)


@pytest.mark.parametrize("length", [13, REQUEST_BYTES])
async def test_request_within_length_limit_is_buffered_until_complete(sandbox: Any, until: Any, length: int) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)

    whole = head(length) + bytes(length - 13)
    await client.send(whole[:-1] if length > 13 else whole[:5])
    await client.send(whole[-1:] if length > 13 else whole[5:])
    await until(lambda: sandbox.heard.requests)

    assert sandbox.heard.requests[0][1] == (COMMAND, 0, 77, bytes(length - 13))


async def test_oversized_request_gets_limit_exceeded_reply(sandbox: Any) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)

    await client.send(head(REQUEST_BYTES + 1))
    packets, _ = split_packets(await client.read_to_end(), 1000)

    request, status, body = decode_reply(packets[0])
    assert (request, status) == (77, LIMIT_EXCEEDED)
    assert msgspec.msgpack.decode(body) == ["a request", REQUEST_BYTES + 1, REQUEST_BYTES, "bytes"]


@variants.quick("asyncio-tcp-255")
@pytest.mark.parametrize("kind", [0, 1, 15, 30, REPLY, 255])
async def test_invalid_request_kind_closes_connection_after_valid_requests(sandbox: Any, until: Any, kind: int) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)

    await client.send(encode_request(QUERY, 0, 1, b"good") + head(20, kind) + bytes(7))
    await client.read_to_end()

    assert [request.body for _, request in sandbox.heard.requests] == [b"good"]
    assert port.statistics().garbage == 1


async def test_extreme_field_values_are_passed_to_handler_unchanged(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)

    await client.send(encode_request(STATUS, 2**32 - 1, 2**64 - 1, b"\xff" * 100))
    await until(lambda: sandbox.heard.requests)

    assert sandbox.heard.requests[0][1] == (STATUS, 2**32 - 1, 2**64 - 1, b"\xff" * 100)


@variants.quick("uvloop-tcp")
async def test_request_parsing_is_independent_of_read_boundaries(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    requests = [(COMMAND, 0, number, bytes([number]) * (number % 7)) for number in range(30)]
    stream = encode_hello(Hello("client", 2, 2)) + b"".join(encode_request(*request) for request in requests)

    for step in (1, 3, 16, 17, 18, 50, len(stream)):
        sandbox.heard.requests.clear()
        stranger = await sandbox.stranger(port.address)
        for first in range(0, len(stream), step):
            await stranger.send(stream[first : first + step])
            await asyncio.sleep(0)
        await until(lambda: len(sandbox.heard.requests) == len(requests))
        assert [request for _, request in sandbox.heard.requests] == requests, f"in steps of {step}"


async def test_slowly_trickled_packet_times_out(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)
    protocol = next(iter(port.connections.values()))

    whole = encode_request(COMMAND, 0, 1, bytes(1000))
    for sent in range(10):
        await client.send(whole[sent : sent + 1])
        await until(lambda sent=sent: len(protocol._partial_packet) == sent + 1)
        port.check_deadlines()

    assert await client.read_to_end() == b""
    assert port.statistics().late == 1
    assert sandbox.heard.requests == []


async def test_packet_deadline_restarts_with_each_packet(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)
    protocol = next(iter(port.connections.values()))

    whole = encode_request(COMMAND, 0, 1, bytes(50))
    for number in range(5):
        await client.send(whole[-30:] + whole[:-30] if number else whole[:-30])
        await until(lambda number=number: len(sandbox.heard.requests) == number and protocol._partial_packet)
        for _ in range(6):
            port.check_deadlines()

    assert port.statistics().late == 0


async def test_pings_are_answered_between_requests(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    client = await sandbox.client(port.address)

    await client.send(
        encode_request(PING, 0, 1, b"") + encode_request(COMMAND, 0, 2, b"x") + encode_request(PING, 0, 3, b"")
    )
    expected = encode_reply(1, OK, b"\xc0") + encode_reply(3, OK, b"\xc0")

    assert await client.read(len(expected)) == expected
    await until(lambda: len(sandbox.heard.requests) == 1)


# --- floods ---------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_pipelining_client_gets_backpressure(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=PortLimits(requests_in_flight=100))
    client = await sandbox.client(port.address)
    offered, body = 20_000, bytes(1000)

    flood = asyncio.ensure_future(
        client.send(b"".join(encode_request(COMMAND, 0, number, body) for number in range(offered)))
    )
    await until(lambda: len(sandbox.heard.requests) > 100)
    for _ in range(20):
        await asyncio.sleep(0)
    first_batch = len(sandbox.heard.requests)
    await is_served(sandbox, until, port.address)
    sandbox.heard.requests.pop()
    taken = 0
    while taken < offered:
        await until(partial(lambda taken: len(sandbox.heard.requests) > taken, taken))
        new = sandbox.heard.requests[taken:]
        port.reply(new[0][0], b"".join(encode_reply(request.number, OK, b"\xc0") for _, request in new), len(new))
        taken += len(new)
    await flood

    assert first_batch < 100 + 256 * 1024 // 1000 + 2, "the cap and one read"
    assert [request.number for _, request in sandbox.heard.requests] == list(range(offered))


async def test_client_that_reads_no_replies_is_paused_then_closed(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=PortLimits(reply_bytes_queued=100_000))
    client = await sandbox.client(port.address)
    client.reader._limit = 1000  # it reads next to nothing
    await client.send(encode_request(COMMAND, 0, 1, b"") * 50)
    await until(lambda: len(sandbox.heard.requests) == 50)
    connection = sandbox.heard.requests[0][0]

    for _ in range(20):
        port.reply(connection, encode_reply(1, OK, bytes(1_000_000)))
    await client.send(encode_request(COMMAND, 0, 2, b"not read"))
    await is_served(sandbox, until, port.address)
    for _ in range(33):
        port.check_deadlines()

    await until(lambda: sandbox.heard.gone)
    assert port.statistics().stalled == 1
    assert [request.number for where, request in sandbox.heard.requests if where == connection] == [1] * 50


@variants.quick("uvloop-tcp")
async def test_replies_over_queue_limit_are_replaced_by_retry_status(sandbox: Any, until: Any) -> None:
    """Memory stays bounded, and the client gets its replies in parts. After a disconnect it would start over."""
    port = await sandbox.clients_port(limits=PortLimits(reply_bytes_queued=100_000, reply_bytes_max=5_000_000))
    client = await sandbox.client(port.address)
    client.reader._limit = 1000
    await client.send(encode_request(QUERY, 0, 1, b"") * 50)
    await until(lambda: len(sandbox.heard.requests) == 50)
    connection = sandbox.heard.requests[0][0]

    port.reply(connection, encode_reply(1, OK, bytes(1_000_000)) * 25, 25)  # of one turn, joined
    for _ in range(25):
        port.reply(connection, encode_reply(1, OK, bytes(1_000_000)))
    queued = port.connections[connection].transport.get_write_buffer_size()
    statuses = []
    for _ in range(50):
        (size,) = LENGTH.unpack(await client.read(LENGTH.size))
        statuses.append(decode_reply(await client.read(size))[1])

    assert queued < 6_100_000, "one reply may begin within the limit, and end beyond it"
    assert 4 <= statuses.count(OK) < 20, "what the system has taken is not waiting here"
    assert statuses.count(OK) + statuses.count(UNKNOWN) == 50
    assert not sandbox.heard.gone


@variants.quick("asyncio-tcp")
async def test_stop_closes_all_connections_and_notifies_handler(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    clients = [await sandbox.client(port.address) for _ in range(3)]
    stranger = await sandbox.stranger(port.address)
    await until(lambda: len(port.open_connections) == 4)

    await port.stop()

    assert [await client.read_to_end() for client in [*clients, stranger]] == [b""] * 4
    assert sorted(sandbox.heard.gone) == [1, 2, 3]
    assert not port.open_connections
