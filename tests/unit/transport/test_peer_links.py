"""Tests of outgoing peer links: reconnection, keepalives and bounded send queues."""

import asyncio
import logging
from random import Random
from typing import Any

import pytest

from aegis_replication._core.protocol.wire import APPEND, CONGESTED, LENGTH, PIECE, REQUEST_VOTE, Hello, encode_hello
from aegis_replication.errors import ConfigError
from aegis_replication.transport import tcp_links
from aegis_replication.transport.keepalive import ALIVE_PACKET, PEER_SILENCE_MAX
from aegis_replication.transport.tcp_links import (
    BACKOFF_FIRST_SECONDS,
    BACKOFF_MAX_SECONDS,
    URGENT_BYTES_MAX,
    Backoff,
)
from aegis_replication.transport.tcp_peers import TcpPeerTransport
from tests.support import variants
from tests.support.free_ports import NOBODY


def packet(kind: int, body: bytes = b"") -> bytes:
    return LENGTH.pack(1 + len(body)) + bytes([kind]) + body


class Script:
    """A scripted peer n2 that sends a given handshake reply and then behaves as configured."""

    def __init__(self, sandbox: Any, answer: bytes | None = None, *, read: bool = True, alive: bool = False) -> None:
        self.answer = encode_hello(sandbox.own("n2")) if answer is None else answer
        self.read, self.alive = read, alive
        self.calls: list[Hello] = []
        self.received = bytearray()
        self.open = 0

    async def __call__(self, stranger: Any) -> None:
        self.calls.append(await stranger.hello())
        self.open += 1
        try:
            await stranger.send(self.answer)
            while self.read and (data := await stranger.reader.read(65536)):
                self.received += data
                if self.alive:
                    await stranger.send(ALIVE_PACKET)
            if not self.read:
                stranger.reader._limit = 1  # the socket fills up
                await asyncio.Event().wait()
        finally:
            self.open -= 1


def test_backoff_doubles_from_20_ms_to_1_s_with_jitter() -> None:
    backoff = Backoff(Random(3))

    waits = [backoff.next_seconds() for _ in range(200)]
    backoff.reset()

    assert all(0.5 * BACKOFF_FIRST_SECONDS * 2**n <= waits[n] <= 1.5 * BACKOFF_FIRST_SECONDS * 2**n for n in range(6))
    assert all(0.5 * BACKOFF_MAX_SECONDS <= wait <= 1.5 * BACKOFF_MAX_SECONDS for wait in waits[6:])
    assert len(set(waits[6:])) > 150
    assert backoff.next_seconds() <= 1.5 * BACKOFF_FIRST_SECONDS


async def test_peer_is_redialed_until_it_answers(sandbox: Any, until: Any) -> None:
    script = Script(sandbox)
    refusing = await sandbox.server(lambda stranger: asyncio.sleep(0))
    transport = await sandbox.peers_port({"n2": refusing})
    await until(lambda: transport._links["n2"]._backoff._seconds > BACKOFF_FIRST_SECONDS)

    transport.set_peers({"n2": await sandbox.server(script)})
    await until(lambda: transport.connected() == {"n2"})

    assert script.calls[0].target == "n2"
    assert script.calls[0].client_address == "127.0.0.1:7777"


async def test_peer_is_dialed_at_both_replicated_and_configured_address(sandbox: Any, until: Any) -> None:
    """Either may be out of date: peers move while a node's own settings stay, or all move at once."""
    script = Script(sandbox)
    here, gone = await sandbox.server(script), NOBODY
    stale_settings = await sandbox.peers_port({"n2": gone})
    stale_settings.set_peers({"n2": here})
    stale_log = await sandbox.peers_port({"n2": here})
    stale_log.set_peers({"n2": gone})
    unknown_to_the_log = await sandbox.peers_port({"n2": here})
    unknown_to_the_log.set_peers({"n2": ""})

    for transport in (stale_settings, stale_log, unknown_to_the_log):
        await until(lambda: transport.connected() == {"n2"})  # noqa: B023


async def test_address_update_to_current_address_keeps_the_connection(sandbox: Any, until: Any) -> None:
    script = Script(sandbox)
    here = await sandbox.server(script)
    transport = await sandbox.peers_port({"n2": here})
    transport.set_peers({"n2": NOBODY})
    await until(lambda: transport.connected() == {"n2"})
    calls = len(script.calls)

    transport.set_peers({"n2": here})

    assert transport.connected() == {"n2"}
    assert len(script.calls) == calls


async def test_peer_that_drops_connections_is_redialed_with_backoff(
    sandbox: Any, until: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_links, "BACKOFF_MAX_SECONDS", 0.16)
    script = Script(sandbox, encode_hello(sandbox.own("n2")) + packet(APPEND))

    transport = await sandbox.peers_port({"n2": await sandbox.server(script)})
    await until(lambda: transport._links["n2"]._backoff._seconds == 0.16)

    assert len(sandbox.heard.up) >= 3


async def test_keepalive_round_trips_are_measured(sandbox: Any, until: Any) -> None:
    answering = await sandbox.peers_port({"n1": NOBODY}, own=sandbox.own("n2"))
    silent = Script(sandbox, encode_hello(sandbox.own("n3")))
    addresses = {"n2": answering.address, "n3": await sandbox.server(silent)}
    transport = await sandbox.peers_port(addresses)
    await until(lambda: transport.connected() == {"n2", "n3"})

    for count in (1, 2):
        transport.check_alive()
        await until(lambda: transport.statistics().round_trips["n2"].count == count)  # noqa: B023

    assert transport.statistics().round_trips["n3"].count == 0


async def test_handler_learns_of_each_round_trip(sandbox: Any, until: Any) -> None:
    answering = await sandbox.peers_port({"n1": NOBODY}, own=sandbox.own("n2"))
    transport, measured = await sandbox.peers_port({"n2": answering.address}), []
    transport.handler.on_peer_round_trip = lambda *sample: measured.append(sample)
    await until(lambda: transport.connected() == {"n2"})

    transport.check_alive()
    await until(lambda: measured)

    assert measured[0] == ("n2", transport.statistics().round_trips["n2"].total)


@variants.quick("uvloop")
async def test_retry_now_resets_the_backoff(sandbox: Any, until: Any) -> None:
    transport = await sandbox.peers_port({"n2": NOBODY})
    link = transport._links["n2"]
    await until(lambda: link._backoff._seconds == BACKOFF_MAX_SECONDS)

    link.retry_now()
    await until(lambda: link._backoff._seconds == 2 * BACKOFF_FIRST_SECONDS)


async def test_inbound_connection_triggers_immediate_redial(
    sandbox: Any, until: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tcp_links, "BACKOFF_FIRST_SECONDS", 3600.0)
    monkeypatch.setattr(tcp_links, "BACKOFF_MAX_SECONDS", 3600.0)
    first = await sandbox.peers_port({"n2": NOBODY})
    await until(lambda: first._links["n2"]._task and first._links["n2"]._backoff._seconds == 3600.0)
    second = TcpPeerTransport(sandbox.own("n2"), {}, listen="127.0.0.1:0", random=Random(1))
    await second.start(type(sandbox.heard)())
    first._links["n2"].where.now = second.address  # known, but not dialed

    second.set_peers({"n1": first.address})
    await until(lambda: first.connected() == {"n2"} and second.connected() == {"n1"})

    await second.stop()


async def test_new_peer_incarnation_replaces_existing_link(sandbox: Any, until: Any) -> None:
    script = Script(sandbox, alive=True)
    transport = await sandbox.peers_port({"n2": await sandbox.server(script)})
    await until(lambda: transport.connected() == {"n2"})

    script.answer = encode_hello(sandbox.own("n2", incarnation=2))
    await sandbox.peer(transport.address, incarnation=2)
    await until(lambda: len(sandbox.heard.up) == 2)

    assert [hello.incarnation for hello in sandbox.heard.up] == [1, 2]
    assert sandbox.heard.down == ["n2"]


@variants.quick("uvloop-another-node", "uvloop-another-cluster", "uvloop-a-port-for-clients", "uvloop-a-newer-version")
@pytest.mark.parametrize(
    ("answer", "named"),
    [
        pytest.param({"node": "n3"}, "it is 'n3', not n2", id="another-node"),
        pytest.param({"cluster": "other"}, "it belongs to cluster 'other'", id="another-cluster"),
        pytest.param({"role": "client"}, "not a port for peers", id="a-port-for-clients"),
        pytest.param({"lowest": 5, "highest": 6}, "versions 5 to 6, and this side 2 to 2", id="a-newer-version"),
        pytest.param({"refusal": "go\naway"}, "refused this node: 'go\\naway'", id="a-refusal"),
    ],
)
async def test_mismatched_handshake_reply_is_logged_once_and_retried(
    sandbox: Any, until: Any, caplog: pytest.LogCaptureFixture, answer: dict[str, Any], named: str
) -> None:
    caplog.set_level(logging.INFO, "aegis_replication.transport")
    script = Script(sandbox, encode_hello(sandbox.own(**{"node": "n2", **answer})))

    transport = await sandbox.peers_port({"n2": await sandbox.server(script)})
    await until(lambda: len(script.calls) >= 4)

    assert transport.connected() == set()
    assert sandbox.heard.up == []
    assert len([record for record in caplog.records if named in record.message]) == 1


@pytest.mark.parametrize("answers", [False, True])
async def test_address_that_sends_no_handshake_is_logged_once(
    sandbox: Any, until: Any, caplog: pytest.LogCaptureFixture, answers: bool
) -> None:
    caplog.set_level(logging.INFO, "aegis_replication.transport")
    calls = []

    async def hang_up(stranger: Any) -> None:
        calls.append(await stranger.hello())
        if answers:
            await stranger.send(encode_hello(sandbox.own("n3")))
            await stranger.reader.read()

    address = await sandbox.server(hang_up)
    await sandbox.peers_port({"n2": address})
    await until(lambda: len(calls) >= 3)

    assert caplog.text.count(f"{address} accepts, but sends no handshake") == (0 if answers else 1)


@variants.quick("uvloop-length")
@pytest.mark.parametrize(
    "answer",
    [
        pytest.param(b"HTTP/1.1 400 Bad Request\r\n\r\n", id="http"),
        pytest.param(LENGTH.pack(2**32 - 1), id="length"),
        pytest.param(b"", id="silence-then-end"),
    ],
)
async def test_invalid_handshake_reply_closes_the_link(sandbox: Any, until: Any, answer: bytes) -> None:
    async def serve(stranger: Any) -> None:
        await stranger.hello()
        await stranger.send(answer)
        calls.append(1)

    calls: list[int] = []
    transport = await sandbox.peers_port({"n2": await sandbox.server(serve)})
    await until(lambda: len(calls) >= 3)

    assert transport.connected() == set()


@variants.quick("asyncio-another-kind")
@pytest.mark.parametrize(
    "extra",
    [packet(REQUEST_VOTE, b"x"), LENGTH.pack(2), LENGTH.pack(0), packet(APPEND)],
    ids=["a-vote", "a-length", "length-0", "another-kind"],
)
async def test_outgoing_link_closes_on_any_reply_except_keepalive(
    sandbox: Any, until: Any, caplog: pytest.LogCaptureFixture, extra: bytes
) -> None:
    caplog.set_level(logging.INFO, "aegis_replication.transport")
    script = Script(sandbox, encode_hello(sandbox.own("n2")) + ALIVE_PACKET + extra)
    await sandbox.peers_port({"n2": await sandbox.server(script)})

    await until(lambda: sandbox.heard.down)

    assert sandbox.heard.packets == []
    lost = next(record.message for record in caplog.records if "lost: " in record.message)
    assert "no keepalive" not in lost, "given up for its silence, not for its nonsense"


async def test_late_data_does_not_revive_closed_link(sandbox: Any, until: Any) -> None:
    transport = await sandbox.peers_port({"n2": await sandbox.server(Script(sandbox, b""))})
    link = transport._links["n2"]
    await until(lambda: link._connection)
    protocol = link._connection

    protocol.lose("given up")
    protocol.data_received(encode_hello(sandbox.own("n2")))

    assert transport.connected() == set()
    assert sandbox.heard.up == []


async def test_silent_link_is_closed_without_affecting_other_peers(sandbox: Any, until: Any) -> None:
    hole, living = Script(sandbox), Script(sandbox, encode_hello(sandbox.own("n3")), alive=True)
    transport = await sandbox.peers_port({"n2": await sandbox.server(hole), "n3": await sandbox.server(living)})
    await until(lambda: transport.connected() == {"n2", "n3"})

    for checks in range(1, PEER_SILENCE_MAX + 2):
        transport.check_alive()
        if checks <= PEER_SILENCE_MAX:
            await until(lambda: transport._links["n3"]._connection.had_activity)

    assert sandbox.heard.down == ["n2"]
    assert transport.connected() == {"n3"}
    await until(lambda: len(hole.calls) == 2)


@variants.quick("uvloop")
async def test_stalled_peer_has_bounded_queue_and_does_not_block_others(sandbox: Any, until: Any) -> None:
    hole, living = Script(sandbox, read=False), Script(sandbox, encode_hello(sandbox.own("n3")))
    transport = await sandbox.peers_port(
        {"n2": await sandbox.server(hole), "n3": await sandbox.server(living)}, queue_bytes=2_000_000
    )
    await until(lambda: transport.connected() == {"n2", "n3"})

    for number in range(3000):
        transport.send("n2", packet(APPEND, bytes(100_000)), bulk=True)
        transport.send("n2", packet(REQUEST_VOTE, bytes(4000)), bulk=False)
        if number % 100 == 0:
            transport.send("n3", packet(APPEND, bytes(1000)), bulk=True)
    await until(lambda: len(living.received) >= 30 * len(packet(APPEND, bytes(1000))))
    statistics = transport.statistics()

    assert statistics.queued_bytes["n2"] <= 2_000_000 + URGENT_BYTES_MAX
    assert statistics.dropped_full["n2"] > 2000
    assert statistics.dropped_full["n3"] == 0


@pytest.mark.posix("the proactor loop starts one write at a time")
async def test_send_hands_packet_to_kernel_before_returning(sandbox: Any, until: Any) -> None:
    """A flush that blocks the loop may follow at once: the packet must be on its way by then."""
    script = Script(sandbox)
    transport = await sandbox.peers_port({"n2": await sandbox.server(script)})
    await until(lambda: transport.connected() == {"n2"})

    for bulk in (False, True):
        transport.send("n2", packet(APPEND, bytes(30_000)), bulk=bulk)

        assert transport._links["n2"]._connection.transport.get_write_buffer_size() == 0


async def test_removed_peer_is_reported_down_and_not_redialed(sandbox: Any, until: Any) -> None:
    script = Script(sandbox)
    transport = await sandbox.peers_port({"n2": await sandbox.server(script)})
    await until(lambda: transport.connected() == {"n2"})

    transport.set_peers({})
    await until(lambda: not script.open)
    transport.send("n2", packet(APPEND, b"gone"), bulk=True)

    assert sandbox.heard.down == ["n2"]
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("link to")]
    assert len(script.calls) == 1
    assert script.received == b""


@variants.quick("uvloop")
async def test_send_queue_is_discarded_on_disconnect(sandbox: Any, until: Any) -> None:
    hole = Script(sandbox, read=False)
    transport = await sandbox.peers_port({"n2": await sandbox.server(hole)}, queue_bytes=20_000_000)
    await until(lambda: transport.connected() == {"n2"})
    for _ in range(20):
        transport.send("n2", packet(APPEND, bytes(900_000)), bulk=True)
    assert transport.statistics().queued_bytes["n2"] > 0

    hole.read = True
    for _ in range(PEER_SILENCE_MAX + 1):
        transport.check_alive()
    await until(lambda: len(hole.calls) == 2)
    await until(lambda: transport.connected() == {"n2"})
    transport.send("n2", packet(APPEND, b"fresh"), bulk=True)
    await until(lambda: hole.received)

    assert hole.received == packet(APPEND, b"fresh")
    assert transport.statistics().queued_bytes["n2"] == 0


async def test_urgent_packets_are_sent_between_fragments_of_large_packet(sandbox: Any, until: Any) -> None:
    script = Script(sandbox)
    script.read = False
    gate = asyncio.Event()

    async def serve(stranger: Any) -> None:
        script.calls.append(await stranger.hello())
        await stranger.send(script.answer)
        await gate.wait()
        while data := await stranger.reader.read(65536):
            script.received += data

    transport = await sandbox.peers_port({"n2": await sandbox.server(serve)}, queue_bytes=50_000_000)
    await until(lambda: transport.connected() == {"n2"})
    while not transport._links["n2"]._is_paused or transport.statistics().queued_bytes["n2"] < 5_000_000:
        transport.send("n2", packet(APPEND, bytes(999_000)), bulk=True)
    transport.send("n2", packet(REQUEST_VOTE, b"urgent"), bulk=False)
    gate.set()
    await until(lambda: len(script.received) > 5_000_000)

    kinds = list(kinds_of(bytes(script.received)))
    urgent = kinds.index(REQUEST_VOTE)
    assert set(kinds) - {CONGESTED} == {PIECE, REQUEST_VOTE}
    assert urgent < 12, f"{urgent} of {len(kinds)} packets came before the urgent one"


def kinds_of(stream: bytes) -> list[int]:
    kinds, position = [], 0
    while position + 5 <= len(stream):
        kinds.append(stream[position + 4])
        position += 4 + LENGTH.unpack_from(stream, position)[0]
    return kinds


async def test_oversized_packet_is_dropped_and_logged_once(
    sandbox: Any, until: Any, caplog: pytest.LogCaptureFixture
) -> None:
    script = Script(sandbox)
    transport = await sandbox.peers_port({"n2": await sandbox.server(script)})
    await until(lambda: transport.connected() == {"n2"})

    for _ in range(5):
        transport.send("n2", packet(APPEND, bytes(1_000_001)), bulk=True)

    assert transport.statistics().dropped_too_large == {"n2": 5}
    assert len([record for record in caplog.records if "1,000,000" in record.message]) == 1


async def test_stop_completes_despite_stalled_peer(sandbox: Any, until: Any) -> None:
    hole = Script(sandbox, read=False)
    transport = await sandbox.peers_port({"n2": await sandbox.server(hole)})
    await until(lambda: transport.connected() == {"n2"})
    for _ in range(20):
        transport.send("n2", packet(APPEND, bytes(900_000)), bulk=True)

    await transport.stop()

    assert transport.connected() == set()
    assert sandbox.heard.down == []
    assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("link to")]


@variants.quick("asyncio-n2")
@pytest.mark.parametrize("address", ["", "n2", "n2:", ":7001", "n2:0", "n2:65536", "n2:7001x", "::1:7001", "n2:٣"])
async def test_invalid_peer_address_error_names_the_peer(sandbox: Any, address: str) -> None:
    with pytest.raises(ConfigError, match="address of peer n2"):
        await sandbox.peers_port({"n2": address})
