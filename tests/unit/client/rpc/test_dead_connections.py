"""A client replaces a connection that a firewall has silently dropped, or that leads to the wrong node."""

import asyncio
from random import Random
from typing import Any

import pytest

from aegis_replication._base import clock
from aegis_replication._client.rpc.exchange import LOST_SECONDS
from aegis_replication._client.rpc.locators import HomeLocator
from aegis_replication._client.rpc.replicas import Replicas
from aegis_replication._core.protocol import wire
from aegis_replication.errors import DeadlineExceeded
from aegis_replication.state_machine.commands import Get, encode_query
from aegis_replication.state_machine.coordination import Renew
from tests.support.fake_nodes import FakeCluster
from tests.support.virtual_time import run

QUERY = encode_query(Get(b"k"))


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
