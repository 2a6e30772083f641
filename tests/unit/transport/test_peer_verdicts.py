"""Tests of peer admission: the transport lets the node accept or refuse each inbound and outbound connection."""

from typing import Any

import pytest

from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol.wire import (
    REFUSED_AS_SECOND,
    REFUSED_AS_STRANGER,
    REFUSED_FOR_GOOD,
    Hello,
    encode_hello,
    read_peer_info,
)
from aegis_replication.log import NOTHING, EntryId
from aegis_replication.transport.handshake import NotAMember
from tests.support import variants
from tests.support.free_ports import NOBODY


@pytest.fixture
def judge(sandbox: Any, monkeypatch: pytest.MonkeyPatch) -> list[Hello]:
    """Make the node refuse handshakes with incarnation 13 and accept all others."""
    asked: list[Hello] = []

    def judge_peer(hello: Hello) -> str:
        asked.append(hello)
        return "a directory made anew" if hello.incarnation == 13 else ""

    monkeypatch.setattr(sandbox.heard, "judge_peer", judge_peer)
    return asked


async def test_peer_that_is_no_member_receives_a_code_of_its_own(sandbox: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sandbox.heard, "judge_peer", lambda hello: NotAMember("in other words"))
    transport = await sandbox.peers_port()

    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n2", target="n1")))

    told = await stranger.hello()
    assert (told.refusal, told.refusal_code) == ("in other words", REFUSED_AS_STRANGER)


async def test_refused_peer_receives_the_reason(sandbox: Any, judge: list[Hello]) -> None:
    transport = await sandbox.peers_port()

    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n2", target="n1", incarnation=13)))

    told = await stranger.hello()
    assert (told.refusal, told.refusal_code) == ("a directory made anew", REFUSED_FOR_GOOD)
    assert transport.statistics().refused == 1


async def test_outgoing_connection_is_closed_if_node_rejects_the_peer(
    sandbox: Any, judge: list[Hello], until: Any
) -> None:
    async def serve(caller: Any) -> None:
        await caller.send(encode_hello(sandbox.own("n2", incarnation=13)))
        await caller.read_to_end()

    transport = await sandbox.peers_port({"n2": await sandbox.server(serve)})

    await until(lambda: judge)

    assert transport.connected() == set()
    assert sandbox.heard.up == []


async def test_unlisted_peer_is_admitted_if_node_accepts_it(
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


async def test_set_peers_disconnects_peer_that_node_now_rejects(sandbox: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a voter on a new disk could help to elect a replica that learns of its old incarnation only later."""
    transport = await sandbox.peers_port()
    stranger = await sandbox.peer(transport.address, incarnation=13)

    monkeypatch.setattr(sandbox.heard, "judge_peer", lambda hello: "another disk" if hello.incarnation == 13 else "")
    transport.set_peers({"n2": NOBODY})

    assert await stranger.read_to_end() == b""
    assert transport.accepted == {}


@pytest.mark.promise("A cluster rejects a node that could corrupt its data")
async def test_duplicate_process_of_a_connected_node_is_refused(sandbox: Any) -> None:
    """With two processes on copies of one directory, each would lose the writes that the other acknowledged."""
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


async def test_updated_peer_info_appears_in_next_handshake(sandbox: Any) -> None:
    transport = await sandbox.peers_port()
    assert read_peer_info(await answered(sandbox, transport)).configuration == NOTHING

    transport.set_introduction(PeerInfo(configuration=EntryId(2, 17)))

    assert read_peer_info(await answered(sandbox, transport)).configuration == EntryId(2, 17)


async def answered(sandbox: Any, transport: Any) -> Hello:
    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n2", target="n1")))
    return await stranger.hello()


@variants.quick("uvloop-a..b:7")
@pytest.mark.parametrize("address", ["nowhere", "h:0", "::1:7", "h:70000", "a..b:7", f"{'a' * 64}.test:7"])
async def test_invalid_peer_address_in_set_peers_is_tolerated(sandbox: Any, address: str) -> None:
    """The address that one member advertises reaches all others through the log."""
    transport = await sandbox.peers_port()

    transport.set_peers({"n2": NOBODY, "n3": address})

    assert transport.statistics().sent.keys() == {"n2"}
    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n3", target="n1")))
    assert not (await stranger.hello()).refusal


async def test_peer_with_unknown_address_can_connect(sandbox: Any) -> None:
    transport = await sandbox.peers_port()

    transport.set_peers({"n3": ""})

    stranger = await sandbox.stranger(transport.address, encode_hello(sandbox.own("n3", target="n1")))
    assert not (await stranger.hello()).refusal
    assert transport.connected() == set()
