"""Tests of the peer transports as a program uses them: through public names, and with numbers as ids."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from aegis_replication import InvalidArgument, RaftConfig, RaftNode, StateMachine, command, transport
from aegis_replication.raft import VoteReply
from aegis_replication.transport import (
    Hello,
    MemoryNetwork,
    PeerHandler,
    TcpPeerTransport,
    decode_message,
    encode_message,
    peer_hello,
)
from tests.support.free_ports import NOBODY, addresses


class Inbox(PeerHandler):
    def __init__(self) -> None:
        self.is_connected = asyncio.Event()
        self.messages: asyncio.Queue[Any] = asyncio.Queue()

    def on_peer_up(self, hello: Hello) -> None:
        self.is_connected.set()

    def on_peer_packet(self, source: str, kind: int, body: bytes) -> None:
        self.messages.put_nowait((source, *decode_message(kind, body)))


class Tally(StateMachine):
    total: int = 0

    @command
    def add(self, count: int) -> int:
        self.total += count
        return self.total


@pytest.mark.parametrize(
    "kind", ["MemoryNetwork", "TcpPeerTransport", pytest.param("GrpcPeerTransport", marks=pytest.mark.linux)]
)
async def test_transport_carries_a_message_between_numbered_nodes(kind: str) -> None:
    peers, network = dict(zip((1, 2), addresses(2), strict=True)), MemoryNetwork()
    first, second = (
        network.transport(peer_hello(each), peers)
        if kind == "MemoryNetwork"
        else getattr(transport, kind)(peer_hello(each), peers, listen=peers[each])
        for each in peers
    )
    sender, receiver = Inbox(), Inbox()
    await second.start(receiver)
    await first.start(sender)

    async with asyncio.timeout(60):
        await sender.is_connected.wait()
        first.send(2, encode_message(7, VoteReply(3, True)), bulk=False)
        received = await receiver.messages.get()
    await first.stop()
    await second.stop()

    assert received == ("1", 7, VoteReply(3, True))


async def test_raft_nodes_replicate_a_class_over_transports_that_the_program_made() -> None:
    peers = dict(zip("ab", addresses(2), strict=True))
    nodes = {
        name: RaftNode(
            RaftConfig(name, [*peers]),
            "memory",
            transport=TcpPeerTransport(peer_hello(name), peers, listen=at),
            state_machine=Tally,
        )
        for name, at in peers.items()
    }

    async with nodes["a"], nodes["b"]:
        assert await nodes[await nodes["a"].wait_leader()].propose(Tally.add, 2) == 2


def test_isolation_of_a_numbered_node_covers_nodes_that_start_later_until_it_is_healed() -> None:
    network = MemoryNetwork()

    network.isolate(1)
    assert (network.is_cut("1", "2"), network.is_cut(2, 1), network.is_cut(2, 3)) == (True, True, False)

    network.heal()
    assert not network.is_cut(1, 2)


async def test_network_takes_a_number_for_the_name_of_a_node() -> None:
    network = MemoryNetwork()
    await network.transport(peer_hello(1), [2]).start(Inbox())

    network.cut(1, 2, one_way=True)

    assert (network.is_cut("1", "2"), network.is_cut("2", "1"), network.who_knows(2)) == (True, False, ["1"])


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda: MemoryNetwork().isolate(["a"]), "give a name"),
        (lambda: MemoryNetwork().cut("a", None), "give a name"),
        (lambda: MemoryNetwork().transport("a", ["b"]), "give peer_hello"),
        (lambda: MemoryNetwork().transport(peer_hello("a"), "bc"), "wrap it in a list"),
        (lambda: TcpPeerTransport("a", {}, listen=NOBODY), "give peer_hello"),
        (lambda: TcpPeerTransport(peer_hello("a"), ["b"], listen=NOBODY), "give each id with its address"),
        (lambda: TcpPeerTransport(peer_hello("a"), {}, listen=NOBODY).send("b", b"hello", bulk=False), "not a packet"),
        (lambda: peer_hello("a", cluster=""), "give a name"),
        (lambda: encode_message(1, b"hello"), "not a message between peers"),
    ],
)
def test_bad_argument_is_refused_with_its_remedy(mistake: Callable[[], object], message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        mistake()
