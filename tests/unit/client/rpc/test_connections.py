"""A client's connections: which cluster and node they lead to, slow handshakes, former addresses, and closing."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from aegis_replication._client.client import Client
from aegis_replication._client.rpc.tokens import Login, new_token
from aegis_replication._core.protocol import wire
from aegis_replication.errors import DeadlineExceeded, OutcomeUnknown, Refused, Unauthenticated, Unavailable
from aegis_replication.transport.client_connection import OnLost, OnReplies
from tests.support import variants
from tests.support.fake_nodes import Connection, FakeCluster
from tests.support.fake_shards import FakeShards
from tests.support.virtual_time import run

both_kinds = pytest.mark.parametrize("kind", [FakeCluster, FakeShards])

CALLS: dict[str, Callable[[Client], Any]] = {
    "put": lambda db: db.put("k", "v"),
    "get": lambda db: db.get("k"),
    "replica": lambda db: db.get("k", replica="any"),
    "count": lambda db: db.count(),
    "members": lambda db: db.members(),
    "object": lambda db: db.crdt("visits", "PNCounter").increment(),
    "named object": lambda db: db.crdt("visits", "PNCounter", node="n1").value(),
}


class Network:
    """Dials a fake cluster. A handshake takes five round trips, and `hellos` overrides its fields by address."""

    def __init__(self, cluster: FakeCluster, round_trip: float = 0.0) -> None:
        self.cluster, self.round_trip = cluster, round_trip
        self.hellos: dict[str, dict[str, Any]] = {}
        self.hanging = 0  # so many further attempts never end

    async def dial(self, address: str, *, timeout: float, on_replies: OnReplies, on_lost: OnLost) -> Connection:
        self.hanging -= 1
        if self.hanging >= 0 or 5 * self.round_trip > timeout:
            await asyncio.sleep(timeout)
            raise Unavailable("no answer")
        await asyncio.sleep(5 * self.round_trip)

        def delay(packets: list[bytes]) -> None:
            asyncio.get_running_loop().call_later(self.round_trip, on_replies, packets)

        connection = await self.cluster.dial(address, timeout=timeout, on_replies=delay, on_lost=on_lost)
        fields = {"origin": 1, "features": wire.REPORTS_ORIGIN} | self.hellos.get(address, {})
        connection.hello = replace(connection.hello, **fields)
        return connection

    def restart(self, addresses: str, **fields: Any) -> None:
        for address in addresses:
            self.hellos[address] = fields
            self.cluster.nodes[address].drop()
        self.cluster.requests.clear()


@variants.quick("other0-object-FakeShards", "other1-get-FakeCluster", "other1-replica-FakeCluster")
@both_kinds
@pytest.mark.parametrize("call", ["put", "get", "replica", "members", "object"])
@pytest.mark.parametrize("other", [{"origin": 2}, {"cluster": "staging", "origin": 0, "features": 0}])
def test_client_sends_no_request_to_a_replacement_cluster(kind: type, call: str, other: dict[str, Any]) -> None:
    async def story() -> None:
        network = Network(kind())
        async with Client(network, "abc", timeout=2) as db:
            await db.put("k", "v")

            network.restart("ab", **other)
            network.cluster.nodes["c"].crash()

            with pytest.raises(Refused, match="create a new client"):
                await CALLS[call](db)
            assert not network.cluster.requests

    run(story())


@pytest.mark.parametrize("origin", [0, 2])
def test_calls_avoid_an_address_reused_by_another_cluster(origin: int) -> None:
    async def story() -> None:
        network = Network(cluster := FakeCluster())
        async with Client(network, "a") as db:
            await db.get("k", replica="any")
            await db.put("k", "v")

            network.restart("a", origin=origin)
            cluster.nodes["a"].claims = 9
            cluster.lead("b")

            assert await db.put("k", "w") == 2
            assert await db.get("k", replica="any")
            assert "a" not in dict(cluster.requests)

    run(story())


def test_outage_is_not_blamed_on_another_cluster_that_has_left() -> None:
    async def story() -> None:
        network = Network(cluster := FakeCluster("a"))
        async with Client(network, "a") as db:
            await db.put("k", "v")
            origin = cluster.nodes["a"].connections[0].hello.origin
            network.restart("a", origin=2)
            with pytest.raises(Refused):
                await db.get("k")
            network.restart("a", origin=origin)
            assert await db.get("k")

            cluster.nodes["a"].crash()

            with pytest.raises(Unavailable):
                await db.get("k")

    run(story())


def test_read_cancelled_during_the_handshake_is_never_sent() -> None:
    async def story() -> None:
        network = Network(cluster := FakeCluster("a"), round_trip=0.1)
        async with Client(network, "a") as db:
            await db.put("k", "v")
            network.restart("a")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(db.get("cancelled"), 0.2)

            assert await db.get("k")
            assert not any(b"cancelled" in request.body for _, request in cluster.requests)

    run(story())


def test_node_of_an_earlier_version_is_accepted_by_its_cluster_name() -> None:
    async def story() -> None:
        network = Network(FakeCluster())
        async with Client(network, "a") as db:
            await db.put("k", "v")

            network.restart("abc", origin=0, features=0)

            assert await db.put("k", "w") == 2

    run(story())


@pytest.mark.parametrize(("kind", "other"), [(FakeCluster, "with"), (FakeShards, "without")])
def test_node_of_an_earlier_version_is_refused_if_only_one_cluster_has_shards(kind: type, other: str) -> None:
    async def story() -> None:
        network = Network(kind())
        async with Client(network, "abc", timeout=2) as db:
            await db.put("k", "v")

            network.restart("abc", origin=0, features=0, is_sharded=other == "with")

            with pytest.raises(Refused, match=f"a cluster {other} shards"):
                await db.get("k")

    run(story())


def test_connection_that_ends_right_after_its_handshake_is_not_reported_as_silence() -> None:
    class Closing(FakeCluster):
        async def dial(self, address: str, **options: Any) -> Connection:
            connection = await super().dial(address, **options)
            asyncio.get_running_loop().call_soon(connection.lose, "reset")
            return connection

    async def story() -> None:
        async with Closing("a").client(timeout=1) as db:
            with pytest.raises(Unavailable, match="a closed the connection"):
                await db.get("k")

    run(story())


@pytest.mark.parametrize(
    ("change", "error", "text"),
    [
        ({}, Unauthenticated, "not authenticated at a"),
        ({"origin": 0}, Unavailable, "a doesn't know its cluster yet"),
    ],
    ids=["user removed", "new directory"],
)
def test_error_says_why_a_former_relay_is_unusable(change: dict[str, Any], error: Any, text: str) -> None:
    class Relaying(Network):
        async def dial_through(self, *arguments: Any) -> None:
            pytest.fail("the relay has opened no tunnel")

    async def story() -> None:
        network = Relaying(cluster := FakeCluster("a"))
        network.hellos["a"] = {"features": wire.FEATURES | wire.REPORTS_ORIGIN}
        async with Client(network, "a") as db:
            await db.get("k")
            db._exchange.addresses.add({"b": "b"})

            network.hellos["a"] |= change
            cluster.before = lambda connection, request: (wire.UNAUTHENTICATED, "unknown token")

            with pytest.raises(error, match=text):
                await db._exchange.links.get("b", 10)

    run(story())


def test_token_is_never_sent_to_another_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        network, sent = Network(FakeCluster("a")), []
        async with Client(network, "a", login=Login(new_token(), insecure=True)) as db:
            await db.put("k", "v")

            network.restart("a", origin=2, features=wire.FEATURES)
            monkeypatch.setattr(Connection, "send", sent.append)

            with pytest.raises(Refused):
                await db.get("k")
            assert not sent

    run(story())


@variants.quick("0.3-FakeShards")
@both_kinds
@pytest.mark.parametrize("round_trip", [0.3, 0.7, 1.5])
def test_high_latency_client_can_write_and_read(kind: type, round_trip: float) -> None:
    async def story() -> None:
        async with Client(Network(kind(), round_trip), "b", timeout=60) as db:
            await db.put("k", "v")

            assert await db.get("k")
            assert await db.get("k", replica="any")

    run(story())


def test_first_status_lists_all_nodes_despite_high_latency() -> None:
    async def story() -> None:
        async with Client(Network(FakeCluster(), 0.6), "b") as db:
            assert [status.node for status in await db.status()] == ["a", "b", "c"]

    run(story())


@pytest.mark.long
def test_many_clients_connect_although_handshakes_slow_each_other_down() -> None:
    class Crowded(FakeCluster):
        handshakes = 0

        async def dial(self, address: str, **options: Any) -> Connection:
            self.handshakes += 1
            await asyncio.sleep(0.01)
            await asyncio.sleep(seconds := min(0.03 * self.handshakes, 5))
            self.handshakes -= 1
            if seconds == 5:
                raise Unavailable("no handshake within 5 s")
            return await super().dial(address, **options)

    async def write(cluster: FakeCluster) -> int:
        async with cluster.client() as db:
            return await db.increment("k")

    async def story() -> None:
        cluster = Crowded("a")

        assert max(await asyncio.gather(*(write(cluster) for _ in range(200)))) == 200

    run(story())


def test_hanging_connection_attempt_does_not_block_its_address() -> None:
    async def story() -> None:
        network = Network(FakeCluster("a"))
        network.hanging = 1

        async with Client(network, "a", timeout=5) as db:
            assert await db.put("k", "v") == 1
            assert len(asyncio.all_tasks()) == 1

    run(story())


def test_client_has_one_timer_for_all_deadlines_and_none_after_closing() -> None:
    async def main() -> None:
        loop: Any = asyncio.get_running_loop()
        db = FakeCluster().client()

        def timers() -> int:
            return sum(each._callback == db._exchange._on_timer for each in loop._scheduled)

        for timeout in (10, 0.02, 0.01):
            await db.get("k", timeout=timeout)
        assert timers() == 1

        await db.close()
        assert timers() == 0

    run(main())


@variants.quick("0-True-False-FakeShards")
@both_kinds
@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("is_used", [False, True])
@pytest.mark.parametrize("seconds", [0, 0.2, 0.55, 1.2])
def test_close_fails_pending_calls_and_leaks_no_task_or_connection(
    kind: type, is_cancelled: bool, is_used: bool, seconds: float
) -> None:
    async def story() -> None:
        db = Client(Network(cluster := kind(), 0.1), "abc")
        if is_used:
            await db.put("k", "v")
        for node in cluster.nodes.values():
            node.is_deaf = True
        calls = [asyncio.create_task(call(db)) for call in CALLS.values()]
        status = asyncio.create_task(db.status())
        await asyncio.sleep(seconds)

        closing = asyncio.create_task(db.close())
        await asyncio.sleep(0)
        if is_cancelled:
            closing.cancel()
        await asyncio.sleep(0.2)

        for call in calls:
            assert isinstance(call.exception(), Unavailable | DeadlineExceeded | OutcomeUnknown)
        assert all(each.error for each in status.result())
        assert len(asyncio.all_tasks()) == 1
        assert not any(node.connections for node in cluster.nodes.values())

    run(story())


def test_closed_client_opens_no_connection() -> None:
    async def story() -> None:
        cluster = FakeCluster()
        async with cluster.client("a") as db:
            await db.put("k", "v")

        with pytest.raises(Unavailable, match="this client is closed"):
            await db._exchange.links.get("a", 1.0)
        assert not cluster.nodes["a"].connections

    run(story())


@variants.quick("moved-abc")
@pytest.mark.parametrize("given", ["a", "abc"])
@pytest.mark.parametrize(
    ("voters", "advertised", "listed"),
    [("ab", {}, "ab"), ("abc", {"c": "d"}, "abd"), ("abc", {}, "abc")],
    ids=["removed", "moved", "down"],
)
def test_status_omits_former_addresses(given: str, voters: str, advertised: dict[str, str], listed: str) -> None:
    async def story() -> None:
        cluster = FakeCluster()
        async with cluster.client(*given) as db:
            await db.status()

            cluster.nodes.pop("c").crash()
            report = cluster.nodes["a"].status()
            report["groups"]["1"]["voters"] = [*voters]
            report["addresses"] |= advertised
            cluster.nodes["a"].status = lambda: report

            assert [status.address for status in await db.status()] == [*listed]

    run(story())
