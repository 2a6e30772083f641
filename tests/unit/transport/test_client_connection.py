"""Tests of the client connection: unreachable, foreign and silent servers, and the order of requests."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from aegis_replication._core.protocol.wire import (
    COMMAND,
    LENGTH,
    OK,
    PING,
    QUERY,
    Hello,
    Limits,
    encode_hello,
    encode_reply,
    encode_request,
    split_packets,
)
from aegis_replication.errors import ProtocolError, Refused, Unavailable
from aegis_replication.transport.accepted_client import PortLimits
from aegis_replication.transport.client_connection import SILENCE_MAX, TcpClientConnection, connect_tcp
from tests.support import variants
from tests.support.free_ports import NOBODY

NODE = Hello("client", 2, 2, cluster="c", node="n1", limits=Limits())
PLENTY_SECONDS = 60.0  # says "hung"


class Ear:
    def __init__(self) -> None:
        self.replies: list[bytes] = []
        self.reads = 0
        self.lost: list[str] = []

    def on_replies(self, packets: list[bytes]) -> None:
        self.replies += packets
        self.reads += 1

    async def connect(self, address: str, *, timeout: float = PLENTY_SECONDS, ping_seconds: float = 1000.0) -> Any:
        return await connect_tcp(
            address,
            Hello("client", 2, 2, cluster="c"),
            timeout=timeout,
            on_replies=self.on_replies,
            on_lost=self.lost.append,
            ping_seconds=ping_seconds,
        )


def answering(answer: bytes, *, then_close: bool = False) -> Any:
    """A server that answers the handshake with these bytes."""

    async def serve(stranger: Any) -> None:
        await stranger.hello()
        await stranger.send(answer)
        if not then_close:
            await stranger.reader.read()

    return serve


async def test_connection_refused_error_names_the_address() -> None:
    with pytest.raises(Unavailable, match=rf"{NOBODY} can't be reached \(Connection refused\)"):
        await Ear().connect(NOBODY)


async def test_handshake_timeout_closes_the_connection(
    sandbox: Any, until: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    closed, timeout = [], asyncio.timeout
    deadline = timeout(None)  # passes when the server has the handshake
    monkeypatch.setattr(asyncio, "timeout", lambda seconds: deadline if seconds == 0.05 else timeout(seconds))

    async def serve(stranger: Any) -> None:
        await stranger.hello()
        deadline.reschedule(0)
        closed.append(await stranger.reader.read())

    address = await sandbox.server(serve)

    with pytest.raises(Unavailable, match=r"no answer within 0\.05 s"):
        await Ear().connect(address, timeout=0.05)

    await until(lambda: closed)


async def test_handshake_refusal_is_raised_with_servers_reason(sandbox: Any) -> None:
    refusal = Hello("peer", 2, 2, node="n1", refusal="this is n1's port for peers")
    address = await sandbox.server(answering(encode_hello(refusal)))

    with pytest.raises(Refused, match="this is n1's port for peers"):
        await Ear().connect(address)


@pytest.mark.parametrize("answer", [b"HTTP/1.1 400 Bad Request\r\n\r\n", LENGTH.pack(2**32 - 1), b"\x00" * 40])
async def test_invalid_handshake_reply_raises_protocol_error(sandbox: Any, answer: bytes) -> None:
    address = await sandbox.server(answering(answer))

    with pytest.raises(ProtocolError, match=f"{address}: .*not an aegis handshake .*: is the port right"):
        await Ear().connect(address)


async def test_protocol_version_mismatch_names_both_ranges(sandbox: Any) -> None:
    address = await sandbox.server(answering(encode_hello(Hello("client", 4, 5))))

    with pytest.raises(ProtocolError, match="versions 4 to 5, and this side 2 to 2"):
        await Ear().connect(address)


async def test_close_before_handshake_raises_unavailable(sandbox: Any) -> None:
    address = await sandbox.server(answering(b"", then_close=True))

    with pytest.raises(Unavailable, match="before the handshake"):
        await Ear().connect(address)


async def test_close_after_handshake_is_reported_once(sandbox: Any, until: Any) -> None:
    ear = Ear()
    address = await sandbox.server(answering(encode_hello(NODE), then_close=True))

    connection = await ear.connect(address)
    await until(lambda: ear.lost)
    connection.send(encode_request(COMMAND, 0, 1, b""))
    connection.close()

    assert len(ear.lost) == 1
    assert address in ear.lost[0]


@variants.quick("asyncio-4294967295")
@pytest.mark.parametrize("length", [0, 2**31 - 1, 2**32 - 1])
async def test_invalid_reply_length_closes_connection_before_body_arrives(
    sandbox: Any, until: Any, length: int
) -> None:
    ear = Ear()
    address = await sandbox.server(answering(encode_hello(NODE) + LENGTH.pack(length)))

    await ear.connect(address)
    await until(lambda: ear.lost)

    assert f"{length:,}" in ear.lost[0]


async def test_replies_that_come_with_the_handshake_are_not_lost(sandbox: Any, until: Any) -> None:
    ear = Ear()
    reply = encode_reply(1, OK, b"\xc0")
    address = await sandbox.server(answering(encode_hello(NODE) + reply * 3 + reply[:-1]))

    await ear.connect(address)
    await until(lambda: ear.replies)

    assert ear.replies == [reply[4:]] * 3
    assert ear.reads == 1


async def test_buffered_requests_are_sent_in_order_before_close(sandbox: Any, until: Any) -> None:
    received = bytearray()

    async def serve(stranger: Any) -> None:
        await stranger.hello()
        await stranger.send(encode_hello(NODE))
        while data := await stranger.reader.read(65536):
            received.extend(data)

    connection = await Ear().connect(await sandbox.server(serve))
    packets = [encode_request(COMMAND, 0, number, b"x" * number) for number in range(100)]
    for packet in packets:
        connection.send(packet)
    connection.close()
    await until(lambda: len(received) == sum(map(len, packets)))

    assert bytes(received) == b"".join(packets)


@variants.quick("asyncio-17-100-first_parts0-later_parts0")
@pytest.mark.parametrize(
    ("kind", "count", "first_parts", "later_parts"),
    [
        (QUERY, 100, [32, 32, 32, 4], [50, 50]),
        (COMMAND, 100, [100], [100]),
        (COMMAND, 400, [128] * 3 + [16], [200] * 2),
    ],
)
async def test_requests_are_written_in_batches_of_half_the_concurrency(kind, count, first_parts, later_parts) -> None:
    transport, connection = Mock(), TcpClientConnection("n1:1", NODE, Mock(), Mock())
    transport.get_extra_info.return_value = None
    connection.connection_made(transport)
    connection.data_received(encode_hello(NODE))
    requests = [encode_request(kind, 1, number, b"") for number in range(count)]

    for parts in (first_parts, later_parts):
        transport.reset_mock()
        for request in requests:
            connection.send(request)
        await asyncio.sleep(0)
        written = [call.args[0] for call in transport.write.call_args_list]
        connection.data_received(b"".join(encode_reply(number, OK, b"") for number in range(count)))

        assert [len(part) // len(requests[0]) for part in written] == parts
        assert b"".join(written) == b"".join(requests)


async def test_silent_node_is_pinged_then_disconnected(sandbox: Any, until: Any) -> None:
    ear, pings = Ear(), []

    async def serve(stranger: Any) -> None:
        await stranger.hello()
        await stranger.send(encode_hello(NODE))
        while data := await stranger.reader.read(65536):
            pings.extend(split_packets(data, 100)[0])

    connection = await ear.connect(await sandbox.server(serve))
    for _ in range(SILENCE_MAX + 1):
        connection.check_alive()
    await until(lambda: len(pings) == SILENCE_MAX)
    assert ear.lost == []
    connection.check_alive()

    assert len(ear.lost) == 1
    assert "no keepalive" in ear.lost[0]
    assert {packet[0] for packet in pings} == {PING}


async def test_ping_replies_keep_connection_open_and_are_not_delivered(sandbox: Any, until: Any) -> None:
    ear, port = Ear(), await sandbox.clients_port()

    connection = await ear.connect(port.address)
    for _ in range(3 * SILENCE_MAX):
        connection.check_alive()
        connection.check_alive()
        await until(lambda: connection.had_activity)

    assert ear.lost == []
    assert ear.replies == []
    connection.close()


async def test_keepalive_timer_disconnects_silent_node(sandbox: Any, until: Any) -> None:
    ear = Ear()
    address = await sandbox.server(answering(encode_hello(NODE)))

    await ear.connect(address, ping_seconds=0.001)
    await until(lambda: ear.lost)

    assert "no keepalive" in ear.lost[0]


async def test_a_cancelled_connect_leaves_no_connection_behind(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    task = asyncio.ensure_future(Ear().connect(port.address))
    for _ in range(3):
        await asyncio.sleep(0)

    task.cancel()
    await asyncio.wait([task])

    await until(lambda: not port.open_connections)


async def test_node_at_connection_limit_is_unavailable_until_client_leaves(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=PortLimits(connections=1))
    first = await sandbox.client(port.address)

    with pytest.raises(Unavailable, match="n1 has reached its limit of 1 connections"):
        await Ear().connect(port.address)
    first.close()
    await until(lambda: not port.open_connections)

    (await Ear().connect(port.address)).close()


async def test_part_of_a_reply_counts_as_a_sign_of_life(sandbox: Any, until: Any) -> None:
    async def answer_in_part(stranger: Any) -> None:
        await stranger.hello()
        await stranger.send(encode_hello(NODE))
        await stranger.read(1)
        await stranger.send(encode_reply(1, OK, bytes(1000))[:500])
        await stranger.read_to_end()

    connection = await (ear := Ear()).connect(await sandbox.server(answer_in_part))
    connection.send(encode_request(QUERY, 1, 1, b""))

    await until(lambda: ear.reads)
    connection.close()

    assert ear.replies == []
