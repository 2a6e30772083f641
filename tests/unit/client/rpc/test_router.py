"""Tests of request routing and retries, against scripted nodes."""

import asyncio
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import pytest

from aegis_replication._client.rpc import exchange
from aegis_replication._client.rpc.timeouts import PAUSE_MAX_SECONDS
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.wire import Request
from aegis_replication.errors import (
    CommandFailed,
    DeadlineExceeded,
    InvalidArgument,
    InvalidCommand,
    LimitExceeded,
    NotAnInteger,
    OutcomeUnknown,
    Overloaded,
    ProtocolError,
    Refused,
    Unavailable,
)
from tests.support import variants
from tests.support.fake_nodes import Connection, FakeCluster, FakeNode
from tests.support.virtual_time import run


def first(count: int, answer: Any) -> Callable[[Connection, Request], Any]:
    """Return a hook that answers the first `count` writes with `answer`, or with its result if it is callable."""
    left = [count]

    def before(connection: Connection, request: Request) -> Any:
        opens = request.kind == wire.COMMAND and request.body[-1:] == b"\xc0"
        if not left[0] or opens:
            return ...
        left[0] -= 1
        return answer(connection, request) if callable(answer) else answer

    return before


# --- finding the leader ---------------------------------------------------------------------------------------------


def test_call_reaches_the_leader_from_a_followers_address() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.lead("c")
        db = cluster.client("a")

        version = await db.put("k", "v")

        assert version == 1
        assert {name for name, _ in cluster.requests} == {"c"}

    run(story())


def test_leader_hint_is_followed_without_polling_other_nodes() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "1")
        cluster.lead("b")
        cluster.asked.clear()

        await db.put("k", "2")

        assert [name for name, _ in cluster.requests][-2:] == ["a", "b"]
        assert cluster.asked == []

    run(story())


def test_client_polls_all_nodes_without_a_leader_hint() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        for node in cluster.nodes.values():
            node.hides_leader = True
        db = cluster.client()
        await db.put("k", "1")
        cluster.lead("c")
        cluster.asked.clear()

        await db.put("k", "2")

        assert sorted(cluster.asked) == ["a", "b", "c"]

    run(story())


@variants.quick("refused-endpoints1-0.3")
@pytest.mark.parametrize("timeout", [0.3, 1.0, 10.0])
@pytest.mark.parametrize("endpoints", [("b",), ("a", "b", "c")])
@pytest.mark.parametrize("is_dropped", [False, True], ids=["refused", "dropped"])
def test_error_says_that_only_this_client_cannot_reach_the_leader(
    is_dropped: bool, endpoints: tuple[str, ...], timeout: float
) -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.nodes["a"].crash()
        dial = cluster.dial

        async def dial_through_firewall(address: str, **options: Any) -> Connection:
            await asyncio.sleep(60 if is_dropped and address == "a" else 0.01)
            return await dial(address, **options)

        cluster.dial = dial_through_firewall  # type: ignore[method-assign]

        with pytest.raises(Unavailable, match="reports a as the leader, but the leader can't be reached from here: a"):
            await cluster.client(*endpoints).put("k", "v", timeout=timeout)

    run(story())


def test_error_stops_blaming_the_route_once_the_nodes_know_no_leader() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.nodes["a"].crash()
        asyncio.get_running_loop().call_later(0.5, cluster.lead, None)

        with pytest.raises(Unavailable, match="knows no leader") as raised:
            await cluster.client().put("k", "v", timeout=5.0)

        assert "from here" not in str(raised.value)

    run(story())


def test_circular_leader_hints_cause_no_busy_loop() -> None:
    async def story() -> None:
        cluster = FakeCluster("a", "b")
        db = cluster.client()
        await db.put("k", "1")
        cluster.lead(None)
        cluster.nodes["a"].names, cluster.nodes["b"].names = "b", "a"
        waiting = asyncio.ensure_future(db.put("k", "2"))
        await asyncio.sleep(2.0)
        assert len(cluster.requests) < 100

        cluster.lead("b")

        assert await waiting == 2

    run(story())


def test_client_backs_off_from_a_self_declared_leader_that_refuses_calls() -> None:
    async def story() -> None:
        cluster = FakeCluster("a", "b")
        db = cluster.client()
        await db.put("k", "1")
        cluster.lead("nobody")
        cluster.nodes["a"].status = lambda: {"addresses": {}, "groups": {"1": {"role": "leader"}}}  # type: ignore[method-assign]

        with pytest.raises(Unavailable, match="nobody"):
            await db.put("k", "2", timeout=1.0)

        assert len(cluster.requests) < 50

    run(story())


def test_duplicate_reply_causes_only_one_retry() -> None:
    async def story() -> None:
        def twice(connection: Connection, request: Request) -> Any:
            connection.answer(request, (wire.OVERLOADED, "full"))
            return wire.OVERLOADED, "full"

        cluster = FakeCluster()
        cluster.before = first(1, twice)
        db = cluster.client()

        await db.put("k", "v")

        assert len(cluster.writes()) == 2

    run(story())


def test_call_waits_for_a_leader_until_its_deadline() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.lead(None)
        db = cluster.client()
        waiting = asyncio.ensure_future(db.put("k", "v", timeout=5.0))
        await asyncio.sleep(4.0)

        cluster.lead("b")

        assert await waiting == 1
        assert len(cluster.writes()) == 1

    run(story())


def test_write_without_a_leader_raises_unavailable_and_sends_nothing() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.lead(None)
        db = cluster.client()
        loop = asyncio.get_running_loop()
        began = loop.time()

        with pytest.raises(Unavailable, match="put b'k': timed out"):
            await db.put("k", "v", timeout=3.0)

        assert loop.time() - began == pytest.approx(3.0)
        assert cluster.requests == []

    run(story())


def test_unavailable_error_names_each_unreachable_node() -> None:
    async def story() -> None:
        cluster = FakeCluster("a")
        cluster.nodes["a"].crash()
        db = cluster.client("a", "z")

        with pytest.raises(Unavailable, match=r"a can't be reached .*; z can't be reached|z can't .*; a can't"):
            await db.get("k", timeout=1.0)

    run(story())


def test_unavailable_error_includes_the_replies_of_reachable_nodes() -> None:
    async def story() -> None:
        cluster = FakeCluster("a", "b", "c")
        cluster.lead(None)
        cluster.nodes["b"].crash()
        db = cluster.client("a", "b")

        with pytest.raises(Unavailable, match=r"[ac] knows no leader; b can't be reached"):
            await db.put("k", "v", timeout=3.0)

    run(story())


def test_call_fails_immediately_if_every_node_refuses_the_client() -> None:
    async def story() -> None:
        cluster = FakeCluster("a", "b")
        for node in cluster.nodes.values():
            node.trouble = Refused("this is a port for peers")
        db = cluster.client()
        began = asyncio.get_running_loop().time()

        with pytest.raises(Refused, match="for peers"):
            await db.get("k")

        assert asyncio.get_running_loop().time() == began

    run(story())


def test_client_fails_over_to_discovered_nodes() -> None:
    async def story() -> None:
        cluster = FakeCluster("a", "b", "c")
        db = cluster.client("a")
        await db.put("k", "v")
        cluster.nodes["a"].crash()
        cluster.lead("c")

        assert (await db.get("k")) is not None

    run(story())


def test_client_survives_replacement_of_all_its_initial_nodes() -> None:
    """The nodes are replaced under one leader, which then crashes."""

    async def story() -> None:
        cluster = FakeCluster("a", "b", "c")
        db = cluster.client()
        await db.put("k", "v")
        for name in "def":
            cluster.nodes[name] = FakeNode(cluster, name)
        for _ in range(100):
            await db.get("k")
            await asyncio.sleep(0.1)
        for name in "abc":
            cluster.nodes[name].crash()
        cluster.lead("e")

        assert (await db.get("k")) is not None

    run(story())


# --- trying again ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [wire.OVERLOADED, wire.DROPPED, wire.REFUSED, wire.UNKNOWN])
def test_retried_write_keeps_its_sequence_number(status: int) -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.before = first(2, (status, "not now"))
        db = cluster.client()

        total = await db.increment("n")

        writes = cluster.writes()
        assert total == 1
        assert len(writes) == 3
        assert len({(session, sequence) for session, sequence, _, _ in writes}) == 1

    run(story())


def test_write_whose_answer_was_lost_is_not_applied_again() -> None:
    async def story() -> None:
        def lose_the_answer(connection: Connection, request: Request, answer: Any) -> Any:
            if len(cluster.writes()) == 1:
                connection.node.crash()
                cluster.lead("b")
            return answer

        cluster = FakeCluster()
        cluster.after = lose_the_answer
        db = cluster.client()

        total = await db.increment("n")

        assert total == 1
        assert len(cluster.writes()) == 2
        assert (await db.get("n")).value == b"1"  # type: ignore[union-attr]

    run(story())


def test_read_is_retried_after_connection_loss() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.before = first(1, lambda connection, request: connection.lose("reset"))
        db = cluster.client()

        assert await db.get("k") is None

        assert len(cluster.requests) == 2

    run(story())


def test_retry_backoff_grows_up_to_a_limit() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        times: list[float] = []

        def refuse(connection: Connection, request: Request) -> Any:
            times.append(asyncio.get_running_loop().time())
            return wire.OVERLOADED, "full"

        cluster.before = refuse
        db = cluster.client()

        with pytest.raises(Overloaded, match="timed out; full"):
            await db.get("k", timeout=10.0)

        pauses = [after - before for before, after in pairwise(times)]
        assert pauses[0] < 0.05
        assert max(pauses) <= PAUSE_MAX_SECONDS + 0.001
        assert len(times) < 120

    run(story())


def test_cancelled_writes_that_wait_for_room_do_not_delay_a_deletion() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("first", "v")
        cluster.before = lambda connection, request: (wire.DISK_FULL, "full") if len(request.body) > 1000 else ...
        puts = [asyncio.ensure_future(db.put(f"k{number}", b"v" * 1_000_000)) for number in range(40)]
        await asyncio.sleep(0)
        for each in puts:
            each.cancel()

        assert await db.delete("first", timeout=5)

    run(story())


def test_large_writes_rejected_as_overloaded_are_resent_at_a_limited_rate() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        sizes: list[int] = []

        def refuse(connection: Connection, request: Request) -> Any:
            sizes.append(len(request.body))
            return wire.DISK_FULL, "full"

        db = cluster.client()
        await db.put("first", "v")
        cluster.before = refuse

        waiting = [asyncio.ensure_future(db.put(f"k{number}", b"v" * 1_000_000, timeout=60.0)) for number in range(20)]
        await asyncio.sleep(10.0)
        cluster.before = lambda connection, request: ...
        await asyncio.gather(*waiting)

        assert sum(sizes) < 35 * 1_000_000  # once each, then one a second

    run(story())


def test_unsolicited_reply_does_not_change_the_leader_timeout() -> None:
    async def story() -> None:
        cluster = FakeCluster("a")
        db = cluster.client()
        await db.put("k", "v")
        leader_timeout = db._dispatcher.unsharded.router.leader_timeout.seconds
        await asyncio.sleep(30.0)

        connection = cluster.nodes["a"].connections[0]
        connection.answer(Request(wire.PING, 0, 0, b""), (wire.OK, None))
        await asyncio.sleep(0.1)

        assert db._dispatcher.unsharded.router.leader_timeout.seconds == leader_timeout
        assert await db.put("k", "v") == 2

    run(story())


@pytest.mark.long
def test_successful_replies_do_not_reset_the_backoff_of_overloaded_calls() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        times: list[float] = []

        def refuse_large_ones(connection: Connection, request: Request) -> Any:
            if b"large" in request.body:
                times.append(asyncio.get_running_loop().time())
                return wire.OVERLOADED, "full"
            return ...

        cluster.before = refuse_large_ones
        db = cluster.client()
        waiting = asyncio.ensure_future(db.put("large", "v", timeout=10.0))

        for _ in range(500):
            await db.put("small", "v")
            await asyncio.sleep(0.01)
        during, cluster.before = len(times), lambda connection, request: ...
        await waiting

        assert during < 60
        assert times[-1] - times[0] > 4.0

    run(story())


# --- outcomes -------------------------------------------------------------------------------------------------------


@variants.quick("3-not a command-InvalidCommand-not a command")
@pytest.mark.parametrize(
    ("status", "detail", "error", "text"),
    [
        (wire.INVALID, "not a command", InvalidCommand, "not a command"),
        (wire.FAILED, ["ValueError", "short"], CommandFailed, "ValueError: short"),
        (wire.NOT_AN_INTEGER, "b'x' is no integer", NotAnInteger, "no integer"),
        (99, "?", ProtocolError, "status 99"),
        (wire.FAILED, 5, ProtocolError, "malformed"),
    ],
)
def test_permanent_error_ends_the_call_without_retry(
    status: int, detail: Any, error: type[Exception], text: str
) -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.before = first(1, (status, detail))
        db = cluster.client()

        with pytest.raises(error, match=text):
            await db.put("k", "v")

        assert await db.put("k", "v") == 1

    run(story())


def test_unanswered_write_raises_outcome_unknown() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.before = first(1, None)
        db = cluster.client()

        with pytest.raises(OutcomeUnknown, match="put b'k'"):
            await db.put("k", "v", timeout=0.4)

    run(story())


def test_sent_write_raises_outcome_unknown_if_no_leader_remains() -> None:
    async def story() -> None:
        def vanish(connection: Connection, request: Request) -> Any:
            cluster.lead(None)
            return wire.UNKNOWN, "the leader stepped down first"

        cluster = FakeCluster()
        cluster.before = first(1, vanish)
        db = cluster.client()

        with pytest.raises(OutcomeUnknown):
            await db.put("k", "v", timeout=2.0)

    run(story())


@pytest.mark.parametrize(
    "refusal", [(wire.INVALID, "upgrade b first"), (wire.LIMIT_EXCEEDED, ("a value", 3, 2, "bytes"))]
)
def test_rejected_retry_leaves_the_first_attempts_outcome_unknown(refusal: tuple[int, Any]) -> None:
    """Leaders may have different limits or know different members."""

    async def story() -> None:
        def lose_leadership(connection: Connection, request: Request, answer: Any) -> Any:
            cluster.before = lambda connection, request: refusal if request.kind == wire.COMMAND else ...
            return wire.UNKNOWN, "the leader stepped down first"

        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "old")
        cluster.after = lose_leadership

        with pytest.raises(OutcomeUnknown, match="put b'k'"):
            await db.put("k", "new")
        cluster.after = lambda connection, request, answer: answer

        found = await db.get("k")
        assert found is not None
        assert found.value == b"new"

    run(story())


def test_unanswered_read_raises_deadline_exceeded() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.before = first(1, None)
        db = cluster.client()

        with pytest.raises(DeadlineExceeded, match="a didn't respond") as caught:
            await db.get("k", timeout=0.4)

        assert isinstance(caught.value, TimeoutError)

    run(story())


def test_client_fails_over_from_a_silent_node() -> None:
    """A stopped process keeps its connections open. Unless another node reports a later term, only a timeout detects
    it.
    """

    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.increment("n")
        cluster.nodes["a"].is_deaf = True
        cluster.lead("b", term=cluster.term)
        began = asyncio.get_running_loop().time()

        total = await db.increment("n")

        waited = asyncio.get_running_loop().time() - began
        longest = exchange.SILENT_SECONDS + exchange.LOST_SECONDS + 2 * exchange.CHECK_SECONDS + exchange.ASK_SECONDS
        assert total == 2
        assert exchange.LOST_SECONDS <= waited <= longest

    run(story())


def test_all_pending_calls_leave_a_node_that_redirects_and_goes_silent() -> None:
    async def story() -> None:
        def refuse_one(connection: Connection, request: Request) -> Any:
            connection.answer(request, (wire.NOT_LEADER, ("b", "b")))
            cluster.lead("b")
            connection.node.is_deaf = True

        cluster = FakeCluster()
        db = cluster.client()
        await db.increment("n")
        cluster.before = first(1, refuse_one)

        totals = await asyncio.gather(db.increment("n"), db.increment("n"))

        assert sorted(totals) == [2, 3]

    run(story())


def test_client_stays_with_a_slow_but_responsive_leader() -> None:
    async def story() -> None:
        def slowly(connection: Connection, request: Request, answer: Any) -> Any:
            asyncio.get_running_loop().call_later(8.0, connection.answer, request, answer)

        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "0")
        cluster.after = slowly

        await db.put("k", "1")

        assert len(cluster.writes()) == 2
        assert len(cluster.asked) > 3  # signs of life

    run(story())


# --- limits and ends ------------------------------------------------------------------------------------------------


def test_oversized_request_is_rejected_locally_without_affecting_others() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()

        with pytest.raises(LimitExceeded, match="the limit is"):
            await db.put("k", bytes(3 * 1024 * 1024))

        assert await db.put("k", "v") == 1
        assert [sequence for _, sequence, _, _ in cluster.writes()] == [2]
        assert [floor for _, _, floor, _ in cluster.writes()] == [2]

    run(story())


def test_calls_beyond_the_concurrency_limit_raise_overloaded(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        monkeypatch.setattr(exchange, "CALLS_MAX", 10)
        cluster = FakeCluster()
        db = cluster.client()

        results = await asyncio.gather(*(db.get("k") for _ in range(12)), return_exceptions=True)

        assert [type(each) for each in results].count(Overloaded) == 2
        assert await db.get("k") is None

    run(story())


def test_client_at_its_call_limit_still_finds_the_leader_and_opens_a_session(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Leader discovery and opening a session are calls too. A write that takes the last slot must not be refused."""

    async def story() -> None:
        monkeypatch.setattr(exchange, "CALLS_MAX", 10)
        cluster = FakeCluster()
        cluster.lead(None)
        db = cluster.client()
        calls = [asyncio.ensure_future(db.put("k", "v", timeout=9.0)) for _ in range(9)]  # and its session
        await asyncio.sleep(1.0)

        cluster.lead("b")

        assert await asyncio.gather(*calls) == list(range(1, 10))
        assert len(cluster.writes()) == 9

    run(story())


def test_close_fails_sent_writes_with_outcome_unknown_and_later_ones_with_unavailable() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "v")
        cluster.before = lambda connection, request: None
        sent = asyncio.ensure_future(db.put("k", "v"))
        await asyncio.sleep(0.1)
        cluster.nodes["a"].trouble = Unavailable("gone")
        unsent = asyncio.ensure_future(cluster.client("z").put("k", "v"))
        await asyncio.sleep(0.1)

        await db.close()
        await db.close()

        with pytest.raises(OutcomeUnknown, match="closed"):
            await sent
        with pytest.raises(Unavailable, match="closed"):
            await db.put("k", "v")
        unsent.cancel()

    run(story())


def test_cancelling_one_call_does_not_affect_others() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "v")
        calls = [asyncio.ensure_future(db.increment("n")) for _ in range(5)]
        await asyncio.sleep(0)

        calls[2].cancel()
        results = await asyncio.gather(*calls, return_exceptions=True)
        await db.put("k", "v")

        assert isinstance(results[2], asyncio.CancelledError)
        assert sum(isinstance(each, int) for each in results) == 4
        assert cluster.writes()[-1][2] == cluster.writes()[-1][1]  # the floor has passed all of them

    run(story())


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), "1", True])
def test_invalid_timeout_is_rejected(timeout: Any) -> None:
    async def story() -> None:
        db = FakeCluster().client()

        with pytest.raises(InvalidArgument, match="timeout"):
            await db.put("k", "v", timeout=timeout)

    run(story())


def test_client_rejects_use_from_another_event_loop() -> None:
    cluster = FakeCluster()
    db = cluster.client()

    async def put() -> int:
        return await db.put("k", "v")

    assert run(put()) == 1
    with pytest.raises(InvalidArgument, match="another event loop"):
        run(put())


@variants.quick("127.0.0.1:0")
@pytest.mark.parametrize("nowhere", ["0.0.0.0:7480", "[::]:7480", "127.0.0.1:0"])
def test_client_ignores_advertised_wildcard_addresses(nowhere: str) -> None:
    """Nodes of older releases advertise such an address when they listen on all interfaces."""

    async def story() -> None:
        cluster = FakeCluster()
        leads = {"addresses": {"b": nowhere}, "groups": {"1": {"role": "leader"}}}
        cluster.nodes["a"].status = lambda: leads  # type: ignore[method-assign]
        db = cluster.client("a")

        await db.put("k", "v")

        assert [status.address for status in await db.status()] == ["a"]

    run(story())


def test_scan_raises_protocol_error_if_an_unsharded_cluster_reports_a_split() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.before = lambda connection, request: (wire.OUTDATED, None)

        with pytest.raises(ProtocolError, match="the cluster has no shards"):
            await anext(cluster.client().scan())

    run(story())
