"""The settings that a node infers, and the checks that `config check` shares with `node start`."""

import os
from pathlib import Path

import pytest

import aegis_replication.sync
from aegis_replication._server.assembly import make_node, open_storage
from aegis_replication.cli import exit_codes
from aegis_replication.config.loading import load_config
from aegis_replication.config.paths import path_warnings
from aegis_replication.config.remembered import load_node_config
from aegis_replication.errors import ConfigError
from aegis_replication.shard.catalog import Sharding, to_stored
from tests.support import variants

pytestmark = pytest.mark.usefixtures("small_segments")

BOOTSTRAP = '[cluster]\nnode_id = "n1"\npeers = "n1=127.0.0.1:7481"\n'


@pytest.fixture
def file(tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("etc").mkdir()
    return Path("etc/n1.toml")


@variants.quick('tls_cert = "certs/n1.crt"-n1.crt')
@pytest.mark.parametrize(
    ("setting", "said"),
    [
        ('tls_cert = "certs/n1.crt"', "n1.crt"),
        ('tls_cert = "certs/n2.crt"', "n2"),
        ('join_token_file = "missing"', "join_token_file"),
        ('rescue_token_file = "missing"', "rescue_token_file"),
        ('data = "other"', "belongs to node n2"),
        ('data = "certs/n2.crt/data"', "is a file"),
    ],
)
def test_config_check_rejects_the_same_settings_as_node_start(aegis, file, setting, said):
    aegis("cert", "init")
    aegis("cert", "node", "n2")
    open_storage("other", "orders", "n2").close()
    file.write_text(f"{BOOTSTRAP}[node]\n{setting}")

    ran = aegis("config", "check", str(file))

    assert ran.code == exit_codes.USAGE
    assert said in ran.err
    assert not Path("aegis-data").exists()


def test_shard_count_with_range_sharding_gives_a_warning_only_in_a_cluster_that_lacks_it(aegis, file):
    file.write_text(f'{BOOTSTRAP}[sharding]\nstrategy = "range"\nshard_count = 16')
    shards = load_config(file).shard_settings()

    [warning] = shards.differences(to_stored(Sharding("range")))

    assert "shard_count = 16 has no effect, because the cluster uses 1" in warning
    assert not shards.differences(to_stored(shards.sharding))
    assert "shard_count" not in aegis("config", "check", str(file)).err


@pytest.mark.parametrize("name", ["tls_cert", "join_token_file", "data"])
def test_relative_path_is_sought_in_the_working_directory_then_beside_the_file(file, name):
    file.write_text(f'[node]\n{name} = "x"')
    Path("etc/x").touch()

    beside, flagged = load_config(file), load_config(file, flags={f"node.{name}": "x"})
    Path("x").touch()

    assert getattr(beside.node, name) == os.path.realpath("etc/x")
    assert getattr(flagged.node, name) == getattr(load_config(file).node, name) == "x"


def test_new_data_directory_stays_in_the_working_directory(file):
    file.write_text(f'{BOOTSTRAP}[node]\ndata = "x"')
    Path("etc/x").mkdir()

    config = load_config(file)

    assert config.node.data == "x"
    assert str(Path("etc/x")) in path_warnings(config)[0]


def test_node_whose_data_is_beside_the_file_refuses_to_start_in_a_new_directory(file):
    file.write_text(f'{BOOTSTRAP}[node]\ndata = "x"')
    open_storage("etc/x", "aegis", load_config(file).node_id).close()

    with pytest.raises(ConfigError, match="has the data of node"):
        load_node_config(file, {})
    with pytest.raises(ConfigError, match="has the data of node"):
        aegis_replication.sync.open(config=file)

    assert not Path("x").exists()


def test_unrelated_directory_of_the_same_name_does_not_replace_the_data_beside_the_file(file):
    file.write_text(f'{BOOTSTRAP}[node]\ndata = "x"')
    open_storage("etc/x", "aegis", "n1").close()
    Path("x").mkdir()

    with pytest.raises(ConfigError, match="has the data of node"):
        load_node_config(file, {})

    open_storage("x", "aegis", "n1").close()
    assert load_node_config(file, {}).node.data == "x"


def test_data_of_another_node_beside_the_file_is_no_obstacle(file):
    file.write_text(f'{BOOTSTRAP}[node]\ndata = "x"')
    open_storage("etc/x", "aegis", "other").close()

    assert load_node_config(file, {}).node.data == "x"


def test_omitted_cluster_and_node_names_come_from_the_data_directory(file):
    open_storage("data", "orders", "n2").close()

    omitted = load_node_config(None, {"node.data": "data"})
    given = load_node_config(None, {"node.data": "data", "cluster.name": "aegis"})

    assert (omitted.cluster.name, omitted.node_id, given.cluster.name) == ("orders", "n2", "aegis")


@pytest.mark.long
@pytest.mark.parametrize("served", [None, 2], indirect=True)
async def test_joining_node_takes_the_name_of_the_cluster(served, file):
    flags = {"cluster.node_id": "n2", "cluster.join": os.environ["AEGIS_ENDPOINTS"]}
    ports = {"node.listen": "127.0.0.1:0", "node.peer_listen": "127.0.0.1:0"}

    node = await make_node(load_config(flags=flags | ports))
    await node.start()
    await node.stop()

    assert node.options.cluster == node.storage.identity.cluster == "orders"
