"""Embedded nodes take the configuration of `aegis node start`."""

from typing import get_type_hints

import pytest

import aegis_replication as aegis
from aegis_replication._server import assembly
from aegis_replication.config.options import RaftOptions
from aegis_replication.errors import ConfigError, LimitExceeded
from tests.support.free_ports import addresses

pytestmark = pytest.mark.usefixtures("small_segments")


def config_of(data, flags):
    return aegis.load_config(flags={"node.data": str(data), **flags}, environment={})


@pytest.mark.long
async def test_config_file_supplies_omitted_arguments(tmp_path):
    file = tmp_path / "aegis.toml"
    file.write_text(
        f"node.data = '{tmp_path}/data'\ncluster.node_id = 'a'\nreplication.consistency_level = 'all'\n"
        "limits.value_bytes = 4096\nraft = {heartbeat_interval = 20, election_timeout_min = 90}"
    )

    async with aegis.open(config=file, value_bytes=2048, election_timeout=100) as db:
        with pytest.raises(LimitExceeded):
            await db.put("k", bytes(2049))
        assert [*db.node.status()["settings"].values()] == ["all", 2048, 100, 200, 20]
    async with aegis.RaftNode(aegis.load_config(file), "memory") as node:
        assert (node.id, [*node.node.status()["settings"].values()]) == ("a", ["all", 4096, 90, 300, 20])
    assert (tmp_path / "data").is_dir()


@pytest.mark.long
async def test_joining_node_inherits_cluster_name_and_shards_and_can_restart(tmp_path):
    one, one_peer, two, two_peer = addresses(4)
    flags = {"cluster.name": "shop", "cluster.node_id": "a", "cluster.peers": f"a={one_peer}", "node.listen": one}
    async with aegis.open(config=config_of(tmp_path / "a", flags | {"sharding.shard_count": 1}), timeout=60) as first:
        await first.put("k", "v")
        second = config_of(tmp_path / "b", {"node.listen": two, "node.learner": True})

        for options in ({"node_id": "b", "join": one, "peer_listen": two_peer}, {}):
            async with aegis.open(config=second, timeout=60, **options) as db:
                assert (await db.get("k")).value == b"v"
                assert (await db.members()).find("b").role == "learner"
                assert [db.node.status()[key] for key in ("cluster", "node", "peer_address")] == ["shop", "b", two_peer]


async def test_server_configuration_without_peers_does_not_bootstrap_on_an_empty_directory(tmp_path):
    flags = dict(zip(("node.listen", "node.peer_listen"), addresses(2), strict=True))

    with pytest.raises(ConfigError, match="holds no data"):
        await aegis.open(config=config_of(tmp_path / "lost", flags)).start()

    assert not (tmp_path / "lost").exists()


@pytest.mark.parametrize("bad", [{"config": {}}, {"join": True}, {"join": "x"}, {"consistency_level": "qourum"}])
def test_invalid_option_raises_config_error_with_its_name(bad):
    with pytest.raises(ConfigError, match=next(iter(bad))):
        aegis.open(**bad)


def test_raft_options_type_hints_match_raft_config():
    hints = get_type_hints(aegis.RaftConfig.__init__)

    assert get_type_hints(RaftOptions) == {key: hints[key] for key in hints.keys() - {"node_id", "peers", "return"}}


@pytest.mark.parametrize(
    ("make", "name", "hint"),
    [
        (aegis.open, "shard", ". Did you mean 'shared' or 'shards'?"),
        (aegis.LocalCluster, "heartbeat_intervall", ". Did you mean 'heartbeat_interval'?"),
        (aegis.LocalCluster, "node_id", ""),
    ],
)
def test_unknown_argument_is_reported_for_the_function_that_was_called(make, name, hint):
    with pytest.raises(TypeError) as raised:
        make(**{name: 4})

    assert str(raised.value) == f"{make.__name__}() got an unexpected keyword argument {name!r}{hint}"


async def test_cluster_is_not_founded_with_more_than_25_voters(tmp_path):
    with pytest.raises(ConfigError, match="26 initial voters exceed the limit of 25"):
        await aegis.open(tmp_path / "data", node_id=0, peers=range(26)).start()

    assert not (tmp_path / "data").exists()


async def test_existing_node_opens_with_more_than_25_voters(tmp_path, monkeypatch):
    monkeypatch.setattr(assembly, "VOTERS_MAX", 26)
    async with aegis.open(tmp_path, node_id=0, peers=range(26)):
        monkeypatch.setattr(assembly, "VOTERS_MAX", 25)

    async with aegis.open(tmp_path, node_id=0, peers=range(26)) as db:
        assert len(db.node.options.config.voters) == 26
