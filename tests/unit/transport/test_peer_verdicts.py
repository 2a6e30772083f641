"""The transport asks the node, in both directions, whether a peer gets a connection, and does as the node says."""

from typing import Any

import pytest

from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.wire import (
    REFUSED_AS_SECOND,
    REFUSED_FOR_GOOD,
    Hello,
    encode_hello,
    read_peer_info,
)
from aegis_replication.log import NOTHING, EntryId
from tests.support.free_ports import NOBODY


@pytest.fixture
def judge(sandbox: Any, monkeypatch: pytest.MonkeyPatch) -> list[Hello]:
    """The node's word on each handshake: directory 13 is refused, everybody else is welcome."""
    asked: list[Hello] = []

    def judge_peer(hello: Hello) -> str:
        asked.append(hello)
        return "a directory made anew" if hello.incarnation == 13 else ""

    monkeypatch.setattr(sandbox.heard, "judge_peer", judge_peer)
    return asked


async def test_a_caller_that_the_node_refuses_is_told_its_words(sandbox: Any, judge: list[Hello]) -> None:
    transport = await sandbox.peers_port()

    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n2", target="n1", incarnation=13)))

    told = await stranger.hello()
    assert (told.refusal, told.refusal_code) == ("a directory made anew", REFUSED_FOR_GOOD)
    assert transport.statistics().refused == 1


async def test_a_node_that_is_called_and_refuses_the_answer_hangs_up(
    sandbox: Any, judge: list[Hello], until: Any
) -> None:
    async def serve(caller: Any) -> None:
        await caller.send(encode_hello(sandbox.own("n2", incarnation=13)))
        await caller.read_to_end()

    transport = await sandbox.peers_port({"n2": await sandbox.server(serve)})

    await until(lambda: judge)

    assert transport.connected() == set()
    assert sandbox.heard.up == []


async def test_a_guest_that_nobody_listed_is_let_in_if_the_node_says_so(
    sandbox: Any, judge: list[Hello], monkeypatch: pytest.MonkeyPatch
) -> None:
    met: list[Hello] = []
    monkeypatch.setattr(sandbox.heard, "on_peer_called", met.append)
    transport = await sandbox.peers_port()

    stranger = await sandbox.peer(transport.address, node="n9", peer_address=NOBODY, priority=3, configuration=40)

    assert [(hello.node, hello.peer_address, hello.priority, hello.configuration) for hello in met] == [
        ("n9", NOBODY, 3, 40)
    ]
    assert set(transport.accepted) == {"n9"}
    stranger.close()


async def test_who_was_let_in_is_cut_off_when_what_is_known_now_speaks_against_it(
    sandbox: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A voter on a new disk once reached a replica that learned of its old one later, and helped to elect it."""
    transport = await sandbox.peers_port()
    stranger = await sandbox.peer(transport.address, incarnation=13)

    monkeypatch.setattr(sandbox.heard, "judge_peer", lambda hello: "another disk" if hello.incarnation == 13 else "")
    transport.set_peers({"n2": NOBODY})

    assert await stranger.read_to_end() == b""
    assert transport.accepted == {}


async def test_a_second_process_of_a_node_is_refused_while_the_first_lives(sandbox: Any) -> None:
    """Somebody started a copy of its directory: both would acknowledge, and each forget what the other one did."""
    transport = await sandbox.peers_port()
    first = await sandbox.peer(transport.address, process=1, peer_address=NOBODY)

    second = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n2", target="n1", process=2)))
    told = await second.hello()
    again = await sandbox.peer(transport.address, process=1)
    for _ in range(3):  # neither says anything
        transport.check_alive()
    after = await sandbox.peer(transport.address, process=2)

    assert f"another process runs as n2, at {NOBODY}" in told.refusal
    assert told.refusal_code == REFUSED_AS_SECOND
    # Programs that know no codes look for this sentence: it must stay as it is.
    assert told.refusal.endswith(": two on copies of one directory lose writes. Stop one, and empty its directory")
    for stranger in (first, again, after):
        stranger.close()


async def test_what_a_node_says_of_itself_now_is_in_its_next_handshake(sandbox: Any) -> None:
    transport = await sandbox.peers_port()
    assert read_peer_info(await answered(sandbox, transport)).configuration == NOTHING

    transport.set_introduction(PeerInfo(configuration=EntryId(2, 17)))

    assert read_peer_info(await answered(sandbox, transport)).configuration == EntryId(2, 17)


async def answered(sandbox: Any, transport: Any) -> Hello:
    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n2", target="n1")))
    return await stranger.hello()


@pytest.mark.parametrize("address", ["nowhere", "h:0", "::1:7", "h:70000", "a..b:7", f"{'a' * 64}.test:7"])
async def test_an_address_that_makes_no_sense_ends_nobody(sandbox: Any, address: str) -> None:
    """What one member says of itself reaches all the others by the log."""
    transport = await sandbox.peers_port()

    transport.set_peers({"n2": NOBODY, "n3": address})

    assert transport.statistics().sent.keys() == {"n2"}
    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n3", target="n1")))
    assert not (await stranger.hello()).refusal


async def test_one_whose_address_is_not_known_may_call(sandbox: Any) -> None:
    transport = await sandbox.peers_port()

    transport.set_peers({"n3": ""})

    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n3", target="n1")))
    assert not (await stranger.hello()).refusal
    assert transport.connected() == set()
