"""A client replaces a connection that a firewall has silently dropped, or that leads to the wrong node."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from aegis_replication._base import clock
from aegis_replication._client.rpc.exchange import CHECK_SECONDS, LOST_SECONDS, SILENT_SECONDS
from aegis_replication._client.rpc.locators import HomeLocator
from aegis_replication._client.rpc.polls import Polls
from aegis_replication._client.rpc.replicas import Replicas
from aegis_replication._core.protocol import wire
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Unavailable
from aegis_replication.state_machine.commands import Get, encode_query
from aegis_replication.state_machine.coordination import WAIT_MS_MAX, Changes, Renew
from tests.support import variants
from tests.support.fake_nodes import FakeCluster
from tests.support.virtual_time import run

QUERY = encode_query(Get(b"k"))
REPLACED_SECONDS = SILENT_SECONDS + LOST_SECONDS + 2 * CHECK_SECONDS


def drop_silently(cluster: FakeCluster) -> None:
    """Lose all packets of the open connections. New connections work."""
    for node in cluster.nodes.values():
        for connection in node.connections:
            connection.send = lambda packet: None


async def reader(cluster: FakeCluster) -> Any:
    """Return a function that reads at a replica, as watches and the level "all" do."""
    db = cluster.client()
    await db.put("k", "v")
    replicas, locator = Replicas(db._exchange, Random(0)), HomeLocator(db._exchange)
    return lambda timeout, **options: replicas.read(locator, "get", QUERY, wire.ANY_AGE_MS, timeout, **options)


@variants.quick("3")
@pytest.mark.parametrize("ttl", [2, 3, 5])
def test_lease_outlasts_a_silently_dropped_connection(monkeypatch: pytest.MonkeyPatch, ttl: int) -> None:
    def answer_leases(connection: Any, request: wire.Request) -> Any:
        if request.kind != wire.COMMAND or not cluster.commands()[-1][1]:
            return ...
        return wire.OK, [ttl * 1000] if cluster.commands()[-1][3][0] == Renew.__struct_config__.tag else True

    async def story() -> None:
        monkeypatch.setattr(clock, "now_ms", lambda: asyncio.get_running_loop().time() * 1000)
        cluster.before = answer_leases
        async with cluster.client() as db, db.lease(ttl=ttl) as lease:
            await asyncio.sleep(0.01)

            drop_silently(cluster)
            await asyncio.sleep(3 * ttl)

            assert lease.is_valid

    cluster = FakeCluster()
    run(story())


def test_replica_read_replaces_silently_dropped_connections() -> None:
    async def story() -> None:
        read = await reader(cluster := FakeCluster())
        for address in cluster.nodes:
            await read(1.0, once_at=address)

        drop_silently(cluster)

        assert await read(LOST_SECONDS + 2.0)

    run(story())


def test_connection_to_a_slow_replica_is_kept() -> None:
    async def story() -> None:
        read = await reader(cluster := FakeCluster())
        await read(1.0, once_at="b")
        connections = [*cluster.nodes["b"].connections]
        cluster.before = lambda connection, request: None

        with pytest.raises(DeadlineExceeded):
            await read(1.0, once_at="b")
        await asyncio.sleep(2 * LOST_SECONDS)

        assert cluster.nodes["b"].connections == connections

    run(story())


def test_read_at_one_node_succeeds_once_its_name_is_corrected() -> None:
    async def story() -> None:
        read = await reader(cluster := FakeCluster())
        right, cluster.nodes["b"] = cluster.nodes["b"], cluster.nodes["c"]
        asyncio.get_running_loop().call_later(1.0, cluster.nodes.update, {"b": right})

        assert await read(5.0, at=("b", "b"))
        assert cluster.requests[-1][0] == "b"

    run(story())


@pytest.mark.parametrize("seed", range(3))
def test_long_poll_replaces_silently_dropped_connections_as_fast_as_other_calls(seed: int) -> None:
    async def story() -> None:
        db = (cluster := FakeCluster()).client()
        await db.put("k", "v")
        polls, group = Polls(db._exchange, Random(seed)), db._dispatcher.unsharded
        cluster.before = lambda connection, request: (wire.OK, "page")
        for address in cluster.nodes:
            await polls._read(group, Changes(b"", b"", 1), 0.0, 1.0, address)

        drop_silently(cluster)

        async with asyncio.timeout(REPLACED_SECONDS):
            assert await polls.poll(group, Changes(b"", b"", 1, wait_ms=WAIT_MS_MAX), 10.0)

    run(story())


@pytest.mark.parametrize("is_reset", [False, True])
def test_write_finds_a_new_leader_behind_a_silently_dropped_connection(is_reset: bool) -> None:
    async def story() -> None:
        db = (cluster := FakeCluster()).client()
        await db.put("k", "v")
        await db.status()

        drop_silently(cluster)
        cluster.lead("b")
        if is_reset:
            cluster.nodes["a"].drop()

        assert await db.put("k", "w", timeout=REPLACED_SECONDS + 1.0)

    run(story())


@pytest.mark.long
def test_write_succeeds_once_the_leaders_address_leads_to_the_leader() -> None:
    async def story() -> None:
        db = (cluster := FakeCluster()).client()
        right, cluster.nodes["a"] = cluster.nodes["a"], cluster.nodes["b"]

        with pytest.raises(Unavailable, match="a belongs to b, not to a: check the address that a advertises"):
            await db.put("k", "v")
        cluster.nodes["a"] = right

        assert await db.put("k", "v")

    run(story())


def test_read_at_a_node_without_an_address_dials_nothing() -> None:
    async def story() -> None:
        read = await reader(FakeCluster())

        with pytest.raises(Unavailable, match="doesn't know the node's address yet"):
            await read(1.0, at=("b", ""))

    run(story())


def test_unknown_outcome_says_that_the_leader_cannot_be_reached() -> None:
    async def story() -> None:
        db = (cluster := FakeCluster()).client()
        await db.put("k", "v")

        cluster.before = lambda connection, request: connection.node.crash()

        with pytest.raises(OutcomeUnknown, match="the leader can't be reached from here"):
            await db.put("k", "w")

    run(story())


def test_calls_with_short_timeouts_replace_a_silently_dropped_connection() -> None:
    async def story() -> None:
        db = (cluster := FakeCluster("a")).client()
        await db.put("k", "v")

        drop_silently(cluster)
        for _ in range(int(REPLACED_SECONDS / 0.25)):
            with suppress(DeadlineExceeded, Unavailable):
                await db.get("k", consistency="quorum", timeout=0.25)

        assert await db.get("k", consistency="quorum", timeout=0.25)

    run(story())
