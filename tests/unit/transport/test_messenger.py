"""Tests of a Messenger's flow control, errors and neighbours, in memory and in virtual time."""

import asyncio
import runpy
from array import array
from collections.abc import Awaitable, Callable
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

from aegis_replication import ConfigError, InvalidArgument, Overloaded, RaftConfig, RaftNode, Unavailable, Unusable
from aegis_replication.state_machine.commands import Put
from aegis_replication.transport import MemoryNetwork, Messenger, peer_hello
from aegis_replication.transport.message_flow import BATCH, MESSAGE, OVERHEAD_BYTES, PACKET_HEAD, WINDOW_BYTES
from tests.support import virtual_time
from tests.support.free_ports import NOBODY
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401

FULL = bytes(WINDOW_BYTES)  # takes all of a sender's room


def with_pair(test: Callable[[MemoryNetwork, Messenger, Messenger], Awaitable[None]]) -> Callable[[], None]:
    """Run a test in virtual time, with a network and its connected messengers a and b."""

    async def main() -> None:
        network = MemoryNetwork()
        a, b = (Messenger(name, ["a", "b"], transport=network) for name in "ab")
        async with a, b:
            await asyncio.sleep(1)
            await test(network, a, b)

    run = wraps(test)(lambda: virtual_time.run(main()))
    del run.__wrapped__  # pytest would take the test's parameters for fixtures
    return run


def packet(kind: int, body: bytes) -> bytes:
    return PACKET_HEAD.pack(len(body) + 1, kind) + body


@with_pair
async def test_empty_messages_are_bounded_too(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    await a.send("b", bytes(WINDOW_BYTES - 3 * OVERHEAD_BYTES))
    await a.send("b", b"")
    await a.send("b", b"")

    with pytest.raises(Overloaded):
        await a.send("b", b"")


@with_pair
async def test_small_messages_of_one_iteration_share_a_packet(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    before = a._transport.counts["sent"]

    for _ in range(100):
        await a.send("b", bytes(100))
    await b.receive()

    assert a._transport.counts["sent"] == before + 1


@with_pair
async def test_waiting_calls_send_in_their_order_and_a_cancelled_one_sends_nothing(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    await a.send("b", FULL)
    calls = [asyncio.create_task(a.send("b", bytes([number]))) for number in range(4)]
    await asyncio.sleep(1)

    calls[0].cancel()
    await b.receive()
    await calls[1]
    await a.send("b", b"\x04")

    assert [(await b.receive())[1][0] for _ in range(4)] == [1, 2, 3, 4]


@with_pair
async def test_send_goes_on_once_a_slow_peer_has_made_any_room(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    await a.send("b", b"small")
    await a.send("b", bytes(WINDOW_BYTES - OVERHEAD_BYTES - 1))
    waiting = asyncio.create_task(a.send("b", b"later"))
    await asyncio.sleep(1)

    await b.receive()

    await waiting


@with_pair
async def test_busy_sender_and_receiver_let_the_event_loop_run(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    loop: Any = asyncio.get_running_loop()

    async def has_yielded(call: Callable[[], Awaitable[Any]]) -> bool:
        keepalive = asyncio.Event()
        loop.call_soon(loop.call_soon, loop.call_soon, loop.call_soon, keepalive.set)  # it takes several iterations
        for _ in range(3):
            await call()
            loop.now += 1  # the program computes
        return keepalive.is_set()

    assert await has_yielded(lambda: a.send("b", b"", timeout=1e-9))
    await asyncio.sleep(1)
    assert await has_yielded(b.receive)


@with_pair
async def test_busy_senders_do_not_time_out_while_the_peer_has_room(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    loop: Any = asyncio.get_running_loop()
    await a.send("b", b"")

    async def work() -> None:
        for _ in range(3):
            await a.send("b", b"", timeout=0.5)
            loop.now += 0.2  # the program computes

    await asyncio.gather(*(work() for _ in range(6)))


@with_pair
async def test_send_that_yields_keeps_its_place(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    loop: Any = asyncio.get_running_loop()
    await a.send("b", b"1")
    loop.now += 1
    third = asyncio.create_task(a.send("b", b"3"))

    await a.send("b", b"2")
    await third

    assert [(await b.receive())[1] for _ in range(3)] == [b"1", b"2", b"3"]


@with_pair
async def test_peer_that_is_removed_for_a_moment_is_connected_again(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    a.set_peers([])
    a.set_peers(["b"])
    await asyncio.sleep(1)

    assert a.connected() == {"b"}


@with_pair
async def test_lost_messages_give_back_their_room(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    await a.send("b", FULL)
    network.cut("a", "b")
    await asyncio.sleep(1)
    assert a.connected() == set()

    network.heal()
    await a.send("b", b"later")

    assert await b.receive() == ("a", b"later")


@with_pair
async def test_message_that_is_lost_without_a_disconnection_gives_back_its_room(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    await a.send("b", FULL)
    asyncio.get_running_loop().call_soon(network.heal)  # after the delivery, and before either node notices the cut
    network.cut("a", "b")
    await asyncio.sleep(1)

    await a.send("b", b"later")

    assert await b.receive() == ("a", b"later")


@with_pair
async def test_lost_grant_is_repeated(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    await a.send("b", FULL)
    waiting = asyncio.create_task(a.send("b", b"later"))
    await asyncio.sleep(1)
    network.cut("b", "a", one_way=True)
    await b.receive()
    await asyncio.sleep(1)

    network.heal()
    await waiting

    assert await b.receive() == ("a", b"later")


@with_pair
async def test_restarted_sender_gets_no_new_room(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    await a.send("b", FULL)
    await a.stop()

    async with Messenger("a", ["b"], transport=network) as again:
        with pytest.raises(Overloaded):
            await again.send("b", b"too much")


@with_pair
async def test_sender_that_ignores_its_limit_is_dropped(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    for _ in range(3):
        a._transport.send("b", packet(MESSAGE, FULL), bulk=True)
    await asyncio.sleep(1)

    assert len(b._inbox) == 2


@with_pair
async def test_malformed_packets_are_dropped(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    for kind in range(BATCH, BATCH + 4):
        a._transport.send("b", packet(kind, b"\x91\x01"), bulk=True)
    await a.send("b", b"good")

    assert await b.receive() == ("a", b"good")


@with_pair
async def test_buffer_is_sent_as_it_was_at_the_call(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    numbers = array("H", [0x0101])

    await a.send("b", numbers)
    numbers[0] = 0

    assert await b.receive() == ("a", b"\x01\x01")


@with_pair
async def test_stop_ends_iteration_and_waiting_calls(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    async def iterate() -> list[Any]:
        return [each async for each in a]

    await a.send("b", FULL)
    calls = asyncio.gather(iterate(), a.receive(), a.send("b", b""), return_exceptions=True)
    await asyncio.sleep(1)

    await a.stop()

    assert [type(each) for each in await calls] == [list, Unusable, Unusable]
    for call in (a.start(), a.send("a", b"")):
        with pytest.raises(Unusable, match="create a new one"):
            await call


@with_pair
async def test_stop_gives_up_on_a_peer_that_cannot_confirm(network: MemoryNetwork, a: Messenger, b: Messenger) -> None:
    network.cut("b", "a", one_way=True)
    await a.send("b", b"unconfirmed")

    await a.stop()

    assert await b.receive() == ("a", b"unconfirmed")


@with_pair
async def test_removing_a_peer_ends_the_calls_that_wait_for_it(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    await a.send("b", FULL)
    waiting = asyncio.create_task(a.send("b", b""))
    await asyncio.sleep(1)

    a.set_peers([])

    with pytest.raises(InvalidArgument, match="b is not a peer of a"):
        await waiting


@with_pair
async def test_messenger_of_another_cluster_is_not_connected(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    a.set_peers(["b", "c"])

    async with Messenger("c", ["a"], transport=network, cluster="other"):
        with pytest.raises(Unavailable):
            await a.send("c", b"")


@with_pair
async def test_raft_nodes_and_messengers_of_the_same_names_share_a_network(
    network: MemoryNetwork, a: Messenger, b: Messenger
) -> None:
    nodes = {name: RaftNode(RaftConfig(name, ["a", "b"]), "memory", transport=network) for name in "ab"}

    async with nodes["a"], nodes["b"]:
        await a.send("b", b"beside Raft")

        assert await nodes[await nodes["a"].wait_leader()].propose(Put("key", "value")) == 1
        assert await b.receive() == ("a", b"beside Raft")
        assert network.who_knows("b") == ["a"]


def test_example_store_serves_others_while_a_reply_waits_for_a_dead_node() -> None:
    example = runpy.run_path(str(Path(__file__).parents[3] / "examples" / "sloppy_quorums.py"))

    async def main() -> None:
        network = MemoryNetwork()
        a, b, c, _ = nodes = [example["Node"](name) for name in "abcd"]
        for node in nodes:
            await node.start(network)
        await example["connect"](nodes)
        network.cut("b", "a", one_way=True)
        await asyncio.sleep(1)

        await a.send("b", request=0, home="b", key="key", written=None)
        await asyncio.sleep(1)

        assert not (await c.ask("b", "b", "key", None)).values()
        b.messenger.set_peers(["c"])
        await asyncio.sleep(1)
        assert not (await c.ask("b", "b", "key", None)).values()
        await asyncio.gather(*(node.stop() for node in nodes))

    virtual_time.run(main())


def test_raft_node_drops_a_packet_of_a_programs_own_kind_and_keeps_its_leader(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        network = MemoryNetwork()
        ends = {name: network.transport(peer_hello(name), ["a", "b"]) for name in "ab"}
        nodes = {name: RaftNode(RaftConfig(name, ["a", "b"]), "memory", transport=ends[name]) for name in "ab"}
        async with nodes["a"], nodes["b"]:
            leader = await nodes["a"].wait_leader()

            for source, target in ("ab", "ba"):
                ends[source].send(target, packet(200, b"own"), bulk=False)
            await asyncio.sleep(1)

            assert await nodes[leader].propose(Put("key", "value")) == 1

    virtual_time.run(main())

    assert "dropped a packet: packet kind 200" in caplog.text


@pytest.mark.parametrize(
    ("arguments", "options", "error", "message"),
    [
        ((2, "text"), {}, InvalidArgument, "must be bytes, not str: encode it"),
        ((2, 5), {}, InvalidArgument, "must be bytes, not int"),
        ((3, b""), {}, InvalidArgument, "3 is not a peer of 1"),
        (([2], b""), {}, InvalidArgument, "give a name"),
        ((2, b""), {"timeout": None}, InvalidArgument, "timeout = None: give a number"),
        ((2, b""), {}, Unusable, "isn't started"),
    ],
)
def test_bad_send_is_refused_with_its_remedy(arguments: Any, options: Any, error: Any, message: str) -> None:
    with pytest.raises(error, match=message):
        virtual_time.run(Messenger(1, [2], transport=MemoryNetwork()).send(*arguments, **options))


@pytest.mark.parametrize(
    ("peers", "options", "error", "message"),
    [
        (["a", "b"], {}, InvalidArgument, "give each id with its address"),
        ({"b": NOBODY}, {}, ConfigError, "no address for this node, a"),
        ({"a": NOBODY, "b": "host"}, {}, ConfigError, "address of peer b = 'host'"),
        ({"a": NOBODY, "b": ("host", 1)}, {}, ConfigError, "address of peer b = .*must be host:port"),
        ({}, {"listen": 7500}, ConfigError, "listen = 7500: must be host:port"),
        ({"a": NOBODY}, {"transport": "memory"}, InvalidArgument, "give 'tcp', 'grpc' or a MemoryNetwork"),
        ({"a": NOBODY}, {"tls": "a.crt"}, ConfigError, "give aegis.Tls"),
        ({"a": NOBODY}, {"cluster": None}, InvalidArgument, "give a name"),
    ],
)
def test_bad_argument_is_refused_with_its_remedy(peers: Any, options: Any, error: Any, message: str) -> None:
    with pytest.raises(error, match=message):
        Messenger("a", peers, **options)
