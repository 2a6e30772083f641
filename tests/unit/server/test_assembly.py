"""An embedded node behaves like the node of `aegis node start`."""

import asyncio
import socket
import sys
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication._core.consensus.membership import Membership
from aegis_replication._core.protocol import wire
from aegis_replication._server import joining
from aegis_replication.config.remembered import load_node_config
from aegis_replication.errors import ConfigError, Refused
from aegis_replication.log import FORMAT_PREVIOUS
from aegis_replication.transport.client_connection import connect_tcp
from tests.support.free_ports import addresses

pytestmark = pytest.mark.usefixtures("small_segments")


async def test_client_port_tells_a_misdirected_peer_the_peer_address():
    listen, peer = addresses(2)
    hello = wire.Hello("peer", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, cluster="aegis", node="n2")

    async with aegis.open("memory", listen=listen, peer_listen=peer):
        with pytest.raises(Refused, match=f"peers connect to {peer}"):
            await connect_tcp(listen, hello, timeout=60, on_replies=print, on_lost=print)


@pytest.mark.parametrize("argument", ["listen", "peers"])
async def test_port_in_use_leaves_no_new_directory(argument, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        db = aegis.open(tmp_path / "new", **{argument: address if argument == "listen" else {"n1": address}})
        with pytest.raises(ConfigError, match="cannot listen there"):
            await db.start()

    assert not (tmp_path / "new").exists()


@pytest.mark.long
async def test_join_returns_as_a_voter_with_ports_that_the_system_chose(monkeypatch):
    monkeypatch.setattr(joining, "PROMOTION_TIMEOUT_SECONDS", 60)
    listen, peer = addresses(2)
    ports = {"listen": "127.0.0.1:0", "peer_listen": "127.0.0.1:0"}

    async with (
        aegis.open("memory", listen=listen, peer_listen=peer),
        aegis.open("memory", node_id="n2", join=listen, **ports) as joined,
    ):
        configuration = joined.node.replica().raft.configuration

        assert "n2" in configuration.voters
        assert configuration.addresses["n2"] == joined.node.peer_transport.address


@pytest.mark.long
def switch_format_only(membership, next_step=Membership.next_step):
    """Take no automatic step once the group can log commands."""
    return next_step(membership) if membership._state.configuration.format < FORMAT_PREVIOUS else None


async def test_join_waits_for_the_promotion(monkeypatch, caplog):
    caplog.set_level("INFO")
    listen, peer = addresses(2)
    monkeypatch.setattr(Membership, "next_step", switch_format_only)
    monkeypatch.setattr(joining, "PROMOTION_TIMEOUT_SECONDS", 60)
    second = aegis.open("memory", node_id="n2", join=listen, listen="127.0.0.1:0", peer_listen="127.0.0.1:0")

    async with aegis.open("memory", listen=listen, peer_listen=peer, timeout=60) as first:
        starting = asyncio.create_task(second.start())
        while "node=n2: joined" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        await first.members()
        assert not starting.done()
        monkeypatch.undo()

        await (await starting).close()


async def test_join_returns_as_a_usable_learner_if_the_promotion_is_late(monkeypatch, caplog):
    listen, peer = addresses(2)
    monkeypatch.setattr(Membership, "next_step", switch_format_only)
    monkeypatch.setattr(joining, "PROMOTION_TIMEOUT_SECONDS", 0)
    second = aegis.open(
        "memory", node_id="n2", join=listen, listen="127.0.0.1:0", peer_listen="127.0.0.1:0", timeout=60
    )

    async with aegis.open("memory", listen=listen, peer_listen=peer), asyncio.timeout(60), second:
        assert await second.increment("n") == 1
        assert [row.role for row in (await second.members()).members] == ["voter", "joining"]
        assert "node=n2: still a learner" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("path", ["./memory", Path("memory")], ids=["str", "Path"])
async def test_directory_named_memory_keeps_its_data_and_cluster_name(path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with aegis.open(path, cluster="shop", timeout=60) as db:
        await db.increment("n")

    async with aegis.open(path, timeout=60) as db:
        assert await db.increment("n") == 2


async def test_probes_are_answered_while_waiting_for_the_cluster(caplog):
    pytest.importorskip("h11", reason="the extra http is not installed")
    absent, http = addresses(2)
    db = aegis.open("memory", node_id="n2", join=absent, http=http, listen="127.0.0.1:0", peer_listen="127.0.0.1:0")
    starting = asyncio.create_task(db.start())
    while "waiting for the cluster" not in caplog.text:  # noqa: ASYNC110
        await asyncio.sleep(0.005)

    reader, writer = await asyncio.open_connection(*http.split(":"))
    writer.write(b"GET /readyz HTTP/1.0\r\n\r\n")
    answer = await reader.read()
    writer.close()
    starting.cancel()
    await asyncio.wait([starting])

    assert b"is waiting to join its cluster" in answer


async def test_peers_argument_overrides_the_stored_peer_address(tmp_path):
    listen, stored, given = addresses(3)
    flags = {"cluster.node_id": "n1", "cluster.peers": f"n1={stored}", "node.listen": listen}
    async with aegis.open(tmp_path, config=aegis.load_config(flags=flags, environment={})):
        assert load_node_config(None, {"node.data": str(tmp_path)}).peer_listen == stored

    async with aegis.open(tmp_path, config=aegis.load_config(environment={}), peers={"n1": given}) as db:
        assert db.node.peer_transport.address == given


async def test_peer_address_from_an_argument_is_not_stored(tmp_path):
    config = aegis.load_config(environment={})
    async with aegis.open(tmp_path) as db:
        await db.put("k", "v")

    async with aegis.open(tmp_path, config=config, peer_listen="127.0.0.1:0"):
        assert not (tmp_path / "peer-address").exists()


async def test_warnings_about_the_configuration_are_logged(caplog):
    config = aegis.load_config(flags={"replication.replication_factor": 1}, environment={})

    async with aegis.open("memory", config=config):
        assert "no effect: replication.replication_factor" in caplog.text


def test_raft_node_refuses_a_configuration_with_shards():
    config = aegis.load_config(flags={"sharding.shard_count": 2}, environment={})

    with pytest.raises(ConfigError, match="a RaftNode runs a single Raft group"):
        aegis.RaftNode(config, "memory")


@pytest.mark.parametrize(
    ("module", "error", "text"),
    [
        ("h11", ConfigError, "is not installed"),
        ("aegis_replication._server.http.answer", ModuleNotFoundError, "answer"),
    ],
)
async def test_only_a_missing_package_of_the_extra_http_is_blamed_on_it(module, error, text, monkeypatch):
    pytest.importorskip("aegis_replication._server.http.port", reason="the extra http is not installed")
    monkeypatch.delitem(sys.modules, "aegis_replication._server.http.port")
    monkeypatch.setitem(sys.modules, module, None)

    with pytest.raises(error, match=text):
        await aegis.open(http="127.0.0.1:0").start()


async def test_unstarted_database_has_no_node_to_observe():
    db = aegis.open()

    with pytest.raises(ConfigError, match="n1 has not been started"):
        db.events()
    with pytest.raises(aegis.AegisError, match="start"):
        await db.wait_failed()


def test_tls_without_a_certificate_is_refused():
    with pytest.raises(ConfigError, match="TLS cert is missing: a node needs one"):
        aegis.open(tls=aegis.Tls(ca="ca.crt"))


@pytest.mark.long
async def test_sharding_argument_replaces_the_shard_settings_of_the_file():
    config = aegis.load_config(flags={"sharding.shard_count": 5, "sharding.split_bytes": 4096}, environment={})

    async with aegis.open("memory", config=config, shards=2) as db:
        assert db.node.options.shards.given == {"shard_count": 2, "split_bytes": 4096}
    async with aegis.open("memory", config=config, shards=aegis.Sharding("range", replication_factor=1)) as db:
        assert db.node.options.shards.sharding == aegis.Sharding("range", replication_factor=1)
