"""Tests of backpressure for large requests: they are queued, not rejected, and a slow client blocks no other."""

from typing import Any

from aegis_replication._core.protocol.wire import COMMAND, OK, REPLY_HEAD, encode_reply, encode_request
from aegis_replication.transport.accepted_client import PortLimits
from aegis_replication.transport.large_requests import TURN_BYTES

LARGE = b"v" * 90_000
READ_BYTES = 256 * 1024  # one read of a socket may bring several requests, whole
ONE_AT_A_TIME = PortLimits(large_request_bytes=100_000)


def numbers(sandbox: Any) -> list[int]:
    """Return the numbers of the requests that reached the node."""
    return [request.number for _, request in sandbox.heard.requests]


def put(client: Any, *packets: bytes) -> None:
    """Send without waiting, because the node may not read yet."""
    client.writer.write(b"".join(packets))


def answer(sandbox: Any, port: Any, number: int) -> None:
    connection = next(connection for connection, request in sandbox.heard.requests if request.number == number)
    port.reply(connection, encode_reply(number, OK, b"\xc0"))


async def test_large_request_waits_for_capacity_while_small_ones_pass(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=ONE_AT_A_TIME)
    clients = [await sandbox.client(port.address) for _ in range(3)]

    put(clients[0], encode_request(COMMAND, 1, 10, LARGE))
    await until(lambda: numbers(sandbox) == [10])
    put(clients[1], encode_request(COMMAND, 1, 11, LARGE))
    await until(lambda: len(port.large.keepalive_clients) == 2)
    put(clients[2], encode_request(COMMAND, 1, 12, b"small"))
    await until(lambda: numbers(sandbox) == [10, 12])
    answer(sandbox, port, 10)

    await until(lambda: numbers(sandbox) == [10, 12, 11])


async def test_large_requests_of_one_connection_are_read_sequentially(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=ONE_AT_A_TIME)
    client = await sandbox.client(port.address)
    put(client, *(encode_request(COMMAND, 1, number, LARGE) for number in range(1, 31)))

    for number in range(1, 31):
        await until(lambda number=number: number in numbers(sandbox))
        assert port.large.under_way <= ONE_AT_A_TIME.large_request_bytes + READ_BYTES
        answer(sandbox, port, number)

    assert numbers(sandbox) == [*range(1, 31)]
    assert port.large.under_way == 0


async def test_client_stalled_mid_request_does_not_block_others(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=ONE_AT_A_TIME)
    stalled, other = await sandbox.client(port.address), await sandbox.client(port.address)
    put(stalled, encode_request(COMMAND, 1, 1, LARGE)[:1000])
    await until(lambda: port.large.under_way)
    put(other, encode_request(COMMAND, 1, 2, LARGE))
    await until(lambda: len(port.large.keepalive_clients) == 2)

    port.check_deadlines()
    port.check_deadlines()

    await until(lambda: numbers(sandbox) == [2])


async def test_disconnected_client_releases_its_capacity(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port(limits=ONE_AT_A_TIME)
    clients = [await sandbox.client(port.address) for _ in range(3)]
    put(clients[0], encode_request(COMMAND, 1, 1, LARGE))
    await until(lambda: numbers(sandbox) == [1])
    put(clients[1], encode_request(COMMAND, 1, 2, LARGE))
    await until(lambda: len(port.large.keepalive_clients) == 2)

    clients[0].close()

    await until(lambda: numbers(sandbox) == [1, 2])
    clients[1].close()
    await until(lambda: len(port.open_connections) == 1)
    assert port.large.under_way == 0


async def test_client_with_pending_large_request_gets_keepalives(sandbox: Any, until: Any) -> None:
    """Without them it would look for another leader, and send everything again."""
    port = await sandbox.clients_port(limits=ONE_AT_A_TIME)
    client = await sandbox.client(port.address)
    put(client, encode_request(COMMAND, 1, 1, LARGE))
    await until(lambda: numbers(sandbox) == [1])

    port.large.send_keepalives()

    _, _, number, status = REPLY_HEAD.unpack(await client.read(REPLY_HEAD.size))
    assert (number, status) == (0, OK)


async def test_reading_large_requests_yields_to_the_event_loop(sandbox: Any, until: Any) -> None:
    port = await sandbox.clients_port()
    clients = [await sandbox.client(port.address) for _ in range(2)]
    packets = [encode_request(COMMAND, 1, number, LARGE) for number in (1, 2)]
    for client, packet in zip(clients, packets, strict=True):
        put(client, packet[:1000])
    await until(lambda: len(port.large.arriving) == 2)

    port.large.on_bytes_read(TURN_BYTES)
    during = [share.connection.transport.is_reading() for share in port.large.arriving]
    for client, packet in zip(clients, packets, strict=True):
        put(client, packet[1000:])

    assert during == [False, False]
    await until(lambda: sorted(numbers(sandbox)) == [1, 2])
