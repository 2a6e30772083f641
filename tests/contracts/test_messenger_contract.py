"""Contract tests for a program's own messages: a Messenger behaves alike in memory, over TCP and over gRPC."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from aegis_replication import LimitExceeded, Overloaded, Unavailable
from aegis_replication._core.protocol.wire import PIECE_BYTES
from aegis_replication.transport import MemoryNetwork, Messenger
from aegis_replication.transport.message_flow import BATCH_BYTES
from tests.support.free_ports import addresses

HUNG_SECONDS = 60.0  # says "hung", measures nothing
MIB = 1024 * 1024
KINDS = ["memory", "tcp", pytest.param("grpc", marks=pytest.mark.linux)]


class World:
    """The messengers a, b and c on one kind of network."""

    def __init__(self, kind: str) -> None:
        self.transport: Any = MemoryNetwork() if kind == "memory" else kind
        self.peers = dict(zip("abc", addresses(3), strict=True))
        self.started: list[Messenger] = []

    async def start(self, name: str, peers: str = "ab", **options: Any) -> Messenger:
        listed = {peer: self.peers[peer] for peer in peers}
        self.started.append(Messenger(name, listed, transport=self.transport, **options))
        await self.started[-1].start()
        return self.started[-1]

    async def pair(self) -> tuple[Messenger, Messenger]:
        return await self.start("a"), await self.start("b")


@pytest.fixture(params=KINDS)
async def world(request: pytest.FixtureRequest) -> AsyncIterator[World]:
    world = World(request.param)
    yield world
    await asyncio.gather(*(each.stop() for each in world.started))


async def receive(messenger: Messenger, count: int = 1) -> list[tuple[str, bytes]]:
    async with asyncio.timeout(HUNG_SECONDS):
        return [await messenger.receive() for _ in range(count)]


async def exchange(sender: Messenger, receiver: Messenger, messages: list[bytes]) -> list[tuple[str, bytes]]:
    """Send `messages` while the receiver takes them, and return what it got."""
    receiving = asyncio.create_task(receive(receiver, len(messages)))
    for message in messages:
        await sender.send(receiver.id, message, timeout=HUNG_SECONDS)
    return await receiving


async def test_small_and_empty_messages_arrive_with_their_sender(world: World) -> None:
    a, b = await world.pair()

    assert await exchange(a, b, [b"hello world", b""]) == [("a", b"hello world"), ("a", b"")]
    assert await exchange(b, a, [b"\x00"]) == [("b", b"\x00")]
    assert await exchange(a, a, [b"to itself"]) == [("a", b"to itself")]
    assert (a.connected(), b.connected()) == ({"b"}, {"a"})


async def test_messages_keep_their_order_whatever_their_size(world: World) -> None:
    a, b = await world.pair()
    random = Random(3)
    edges = [BATCH_BYTES - 1, BATCH_BYTES - 1, 1, BATCH_BYTES, 0, PIECE_BYTES - 5, PIECE_BYTES - 4, 2 * PIECE_BYTES - 5]
    messages = [random.randbytes(size) for size in (*edges, *random.choices((0, 10, 1000), k=300), *edges)]

    assert await exchange(a, b, messages) == [("a", message) for message in messages]


async def test_largest_message_arrives_and_a_larger_one_is_refused(world: World) -> None:
    a, b = await world.pair()
    largest = Random(5).randbytes(4096) * 4096

    with pytest.raises(LimitExceeded, match="has 16,777,217 bytes, the limit is 16,777,216: split it"):
        await a.send("b", largest + b"!")

    is_whole = await exchange(a, b, [largest, b"next"]) == [("a", largest), ("a", b"next")]
    assert is_whole


async def test_send_waits_for_a_peer_that_is_down_and_sends_nothing_after_its_timeout(world: World) -> None:
    a = await world.start("a")

    with pytest.raises(Unavailable, match="b is not connected to a"):
        await a.send("b", b"too early", timeout=0.001)
    waiting = asyncio.create_task(a.send("b", b"patient", timeout=HUNG_SECONDS))
    b = await world.start("b")
    await waiting

    assert await receive(b) == [("a", b"patient")]


async def test_slow_receiver_holds_back_its_sender_and_loses_nothing(world: World) -> None:
    a, b = await world.pair()
    messages = [bytes([number]) * MIB for number in range(4)]
    for message in messages:
        await a.send("b", message, timeout=HUNG_SECONDS)

    with pytest.raises(Overloaded, match="b still has too many messages of a to receive"):
        await a.send("b", b"too much", timeout=0.01)
    received = await receive(b, 4)

    assert [message[0] for _, message in received] == [0, 1, 2, 3]
    assert await exchange(a, b, [b"more"]) == [("a", b"more")]


async def test_stop_lets_the_last_messages_arrive(world: World) -> None:
    a, b = await world.pair()

    await a.send("b", bytes(3 * MIB), timeout=HUNG_SECONDS)
    await a.send("b", b"last")
    await a.stop()

    assert [len(message) for _, message in await receive(b, 2)] == [3 * MIB, 4]


async def test_stop_during_another_one_waits_for_the_last_messages(world: World) -> None:
    a, b = await world.pair()
    await a.send("b", bytes(3 * MIB), timeout=HUNG_SECONDS)
    stopping = asyncio.create_task(a.stop())  # as a signal handler would

    assert [each async for each in a] == []
    await a.stop()  # as the end of `async with` would

    assert len(b._inbox) == 1
    await stopping


async def test_stop_during_the_start_frees_the_port(world: World) -> None:
    early = Messenger("a", {"a": world.peers["a"]}, transport=world.transport)

    await asyncio.gather(early.start(), early.stop())

    assert await exchange(*await world.pair(), [b"again"]) == [("a", b"again")]


async def test_restarted_peer_exchanges_messages_again(world: World) -> None:
    a, b = await world.pair()
    await a.send("b", bytes(4 * MIB), timeout=HUNG_SECONDS)  # never received: it takes all the room

    await b.stop()
    b = await world.start("b")

    assert await exchange(b, a, [b"back"]) == [("b", b"back")]
    assert await exchange(a, b, [b"welcome"]) == [("a", b"welcome")]


async def test_node_is_connected_only_once_it_is_listed(world: World) -> None:
    a, b = await world.pair()
    c = await world.start("c", "abc")
    await exchange(a, b, [b"connected"])

    with pytest.raises(Unavailable):
        await c.send("a", b"stranger", timeout=0.01)
    a.set_peers(world.peers)

    assert await exchange(c, a, [b"listed"]) == [("c", b"listed")]


async def test_messages_arrive_with_tls(world: World, tmp_path: Path) -> None:
    from tests.support.certificate_sets import Certificates

    certificates = Certificates(tmp_path / "certs")
    a, b = [await world.start(name, tls=certificates.good("node", name)) for name in "ab"]
    messages = [b"", b"secret", Random(7).randbytes(2 * PIECE_BYTES)]

    assert await exchange(a, b, messages) == [("a", message) for message in messages]


@pytest.mark.parametrize("world", KINDS[1:], indirect=True)
async def test_messenger_with_tls_refuses_one_without(
    world: World, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    from tests.support.certificate_sets import Certificates

    a = await world.start("a", tls=Certificates(tmp_path / "certs").good("node", "a"))
    b = await world.start("b")

    async with asyncio.timeout(HUNG_SECONDS):
        while "this port requires TLS" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.002)

    assert a.connected() == b.connected() == set()
