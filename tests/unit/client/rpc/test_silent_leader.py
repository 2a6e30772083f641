"""A client finds the new leader while the old one is silent, and stays with one that is only slow."""

import asyncio
from typing import Any

import pytest

from aegis_replication._client.rpc.exchange import ASK_SECONDS
from aegis_replication._client.rpc.timeouts import LEADER_TIMEOUT_MAX_SECONDS, LEADER_TIMEOUT_MIN_SECONDS, LeaderTimeout
from tests.support.fake_nodes import Connection, FakeCluster
from tests.support.virtual_time import run


def now() -> float:
    return asyncio.get_running_loop().time()


def test_client_leaves_a_silent_leader_once_a_successor_is_elected() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.increment("n")
        cluster.nodes["a"].is_deaf = True
        asyncio.get_running_loop().call_later(0.2, cluster.lead, "b")
        began = now()

        total = await db.increment("n")

        assert total == 2
        assert 0.2 <= now() - began <= 0.3

    run(story())


def test_write_that_the_silent_leader_has_applied_is_not_applied_again() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.increment("n")
        cluster.after = lambda connection, request, answer: answer if connection.node.name == "b" else None
        asyncio.get_running_loop().call_later(0.2, cluster.lead, "b")

        total = await db.increment("n")

        sent = [node for node, _ in cluster.requests]
        assert total == 2
        assert sent[-2:] == ["a", "b"]

    run(story())


def test_pending_reads_move_to_the_new_leader() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "v")
        cluster.nodes["a"].is_deaf = True
        cluster.lead("c")
        began = now()

        found = await asyncio.gather(*(db.get("k") for _ in range(20)))

        assert [item.value for item in found if item] == [b"v"] * 20
        assert now() - began <= 0.3

    run(story())


def test_silent_followers_do_not_delay_leader_discovery() -> None:
    async def story() -> None:
        cluster = FakeCluster("a", "b", "c", "d", "e")
        db = cluster.client()
        await db.increment("n")
        for name in "abc":
            cluster.nodes[name].is_deaf = True
        cluster.nodes["d"].hides_leader = True
        cluster.lead("e")
        began = now()

        await db.increment("n")

        assert now() - began <= 0.4

    run(story())


def test_client_ignores_a_leader_of_an_earlier_term() -> None:
    async def story() -> None:
        def slowly(connection: Connection, request: Any, answer: Any) -> Any:
            asyncio.get_running_loop().call_later(0.9, connection.answer, request, answer)

        cluster = FakeCluster()
        cluster.term = 5
        db = cluster.client()
        await db.put("k", "0")
        cluster.after = slowly
        cluster.nodes["b"].claims = 4

        await db.put("k", "1")

        assert "b" in cluster.asked
        assert {node for node, _ in cluster.requests} == {"a"}

    run(story())


def test_consistently_slow_leader_triggers_no_leader_search() -> None:
    """Once replies are known to be slow, the client waits for them before it asks another node."""

    async def story() -> None:
        def slowly(connection: Connection, request: Any, answer: Any) -> Any:
            asyncio.get_running_loop().call_later(0.6, connection.answer, request, answer)

        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "0")
        cluster.after = slowly
        for number in range(12):
            await db.put("k", str(number))
        cluster.asked.clear()

        for number in range(12):
            await db.put("k", str(number))

        assert {*cluster.asked} <= {"a"}  # and it only who the others are

    run(story())


def test_leader_search_backs_off_while_there_is_no_successor() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client(timeout=30.0)
        await db.put("k", "0")
        cluster.asked.clear()
        cluster.before = lambda connection, request: None

        with pytest.raises(Exception, match="unknown"):
            await db.put("k", "1", timeout=2.0)

        assert 5 <= len(cluster.asked) <= 40

    run(story())


def test_idle_client_does_not_search_for_a_leader() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        db = cluster.client()
        await db.put("k", "0")
        cluster.asked.clear()
        cluster.nodes["a"].is_deaf = True

        await asyncio.sleep(60.0)

        assert cluster.asked == []

    run(story())


def test_briefly_silent_leader_keeps_its_calls() -> None:
    async def story() -> None:
        def late(connection: Connection, request: Any, answer: Any) -> Any:
            asyncio.get_running_loop().call_later(0.15, connection.answer, request, answer)

        cluster = FakeCluster()
        db = cluster.client()
        await db.increment("n")
        cluster.after = late

        total = await db.increment("n")

        assert total == 2
        assert {node for node, _ in cluster.requests} == {"a"}

    run(story())


def test_frozen_node_does_not_delay_initial_leader_discovery() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        cluster.nodes["a"].is_deaf = True
        cluster.lead(None)
        asyncio.get_running_loop().call_later(0.3, cluster.lead, "b")
        began = now()

        await cluster.client().put("k", "v")

        assert now() - began < 0.3 + ASK_SECONDS / 2

    run(story())


def test_first_reply_sets_the_leader_timeout_to_three_times_its_latency() -> None:
    leader_timeout = LeaderTimeout()

    leader_timeout.add(0.25)

    assert leader_timeout.seconds == 0.75  # RFC 6298, 2.2


def test_leader_timeout_adapts_to_reply_latency_within_bounds() -> None:
    leader_timeout = LeaderTimeout()
    waits = [leader_timeout.seconds]

    for number in range(1, 31):
        leader_timeout.start_timing(number, 0.0)
        leader_timeout.end_timing(0.2 if number % 2 else 0.1)
    waits.append(leader_timeout.seconds)
    leader_timeout.start_timing(31, 0.0)
    leader_timeout.end_timing(60.0)
    waits.append(leader_timeout.seconds)

    assert waits[0] == LEADER_TIMEOUT_MIN_SECONDS
    assert 0.2 < waits[1] < 0.6
    assert waits[2] == LEADER_TIMEOUT_MAX_SECONDS
