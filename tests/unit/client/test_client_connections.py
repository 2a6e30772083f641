"""Clients of real nodes: replaced and restored clusters, load balancers, and closing from another event loop."""

import asyncio
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication._base.loop_thread import background_thread
from aegis_replication._client import client
from aegis_replication._client.rpc.local_ports import LocalDialer
from aegis_replication.cluster import Cluster
from aegis_replication.errors import Refused, Unavailable
from tests.support import variants
from tests.support.free_ports import addresses


@pytest.mark.long
@pytest.mark.parametrize(("transport", "scheme"), [("tcp", "aegis"), ("grpc", "grpc")])
async def test_client_connected_before_bootstrap_refuses_a_new_cluster(transport: Any, scheme: str) -> None:
    if transport == "grpc":
        pytest.importorskip("grpc")
    listen, hidden, first, second = addresses(4)
    options = {"peers": {"n1": first, "n2": second}, "transport": transport}
    async with aegis.connect(f"{scheme}://{listen}", timeout=60) as db:
        async with aegis.open("memory", node_id="n1", listen=listen, **options):
            await db.status(timeout=60)
            async with aegis.open("memory", node_id="n2", listen=hidden, advertise=listen, **options):
                while not db._dispatcher.connector.identity.cluster_id:  # without a second handshake
                    await db.status(timeout=60)
        while (await db.status())[0].node:
            pass

        async with aegis.open(listen=listen, transport=transport, timeout=60) as other:
            with pytest.raises(Refused, match="another cluster named"):
                await db.put("k", "v")

            assert await other.count() == 0


@pytest.mark.long
@pytest.mark.usefixtures("small_segments")
async def test_client_survives_a_restart_and_is_refused_after_a_restore(tmp_path: Path) -> None:
    (listen,) = addresses(1)
    shards = aegis.Sharding(strategy="range", replication_factor=1)
    async with aegis.connect(listen, timeout=60) as db:
        async with aegis.open(tmp_path / "old", listen=listen, shards=shards):
            await db.put("z", "1")
            await db.backup(tmp_path / "backup")
            await Cluster(db).split(2, at="m")
        async with aegis.open(tmp_path / "old", listen=listen, shards=shards):
            assert await db.get("z")

        await aegis.restore(tmp_path / "backup", tmp_path / "new", cluster="restored")

        async with aegis.open(tmp_path / "new", listen=listen, cluster="restored"):
            with pytest.raises(Refused, match="create a new client"):
                await db.get("z")


class Balancer(LocalDialer):
    """A dialer that forwards the address "front" to `backend`."""

    backend = "n1"

    async def dial(self, address: str, **options: Any) -> Any:
        return await super().dial(self.backend if address == "front" else address, **options)


async def test_oversized_request_to_a_node_on_another_thread_fails_alone() -> None:
    async with aegis.open(own_thread=True, timeout=60) as db:
        value = bytes(800_000)

        with pytest.raises(aegis.LimitExceeded):
            await db.batch().put("a", value).put("b", value).put("c", value).commit()

        assert await db.put("k", "v") == 1


@pytest.mark.long
async def test_call_pinned_to_a_node_rejects_another_node_behind_a_load_balancer() -> None:
    async with aegis.LocalCluster(3) as cluster:
        balancer = Balancer(cluster._local_ports)
        async with aegis.Client(balancer, ["front"], timeout=60) as db:
            visits = db.crdt("visits", "PNCounter", node="n1")
            await visits.increment(consistency="all")

            balancer.backend = "n2"
            await cluster.kill("n1")

            with pytest.raises(Unavailable):
                await visits.increment(timeout=0.1)
            assert await db.crdt("visits", "PNCounter").value() == 1


async def test_call_pinned_to_a_node_stops_asking_once_it_knows_the_address(monkeypatch: Any) -> None:
    async with aegis.LocalCluster(1) as cluster:
        balancer = Balancer(cluster._local_ports)
        monkeypatch.setattr(balancer, "dial", dial := Mock(wraps=balancer.dial))
        async with aegis.Client(balancer, ["front", "spare"], timeout=60) as db:
            assert await db.crdt("visits", "PNCounter", node="n1").value() == 0

    assert {call.args[0] for call in dial.call_args_list} == {"front"}


@pytest.mark.parametrize("way", ["tcp", "grpc", "tunnel", "gevent"])
async def test_blocking_caller_gets_its_own_socket_only_over_plain_tcp(way: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(client, "SocketChannel", Mock())
    if way == "gevent":
        monkeypatch.setitem(sys.modules, "gevent.monkey", Mock())
    dialer = client.TcpDialer(kind="grpc" if way == "grpc" else "tcp")

    channel = await dialer.open_channel(Mock(), Mock(is_relayed=way == "tunnel"), 1)

    assert (channel is not None) == (way == "tcp")


async def test_client_is_closed_on_its_own_loop_while_that_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    async with aegis.LocalCluster(1, timeout=60) as cluster:
        await (db := cluster.client()).put("k", "v")
        close, loops = db._exchange.close, []
        monkeypatch.setattr(db._exchange, "close", lambda: (loops.append(asyncio.get_running_loop()), close()))

        await asyncio.to_thread(asyncio.run, db.close())

        assert loops == [asyncio.get_running_loop()]


@variants.quick("stopped")
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("first_loop", ["closed", "stopped", "running"])
def test_another_event_loop_can_close_a_client(first_loop: str) -> None:
    (listen,) = addresses(1)
    db = aegis.connect(listen, timeout=60)

    async def use() -> list[Any]:
        await db.put("k", "v")
        await db.get("k", replica="any")
        return [link.connection for link in db._exchange.all_links()]

    with sync.open(listen=listen), asyncio.Runner() as runner:
        connections = {"closed": asyncio.run, "stopped": runner.run, "running": background_thread().call}[first_loop](
            use()
        )

        asyncio.run(db.close())

        assert [connection.transport.is_closing() for connection in connections] == [True, True]
