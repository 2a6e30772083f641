"""Tests of "auto" as the number of shards, in configurations and arguments."""

import pytest

import aegis_replication as aegis
from aegis_replication._tools.harness.processes import LocalProcesses, local_sharding
from aegis_replication.cluster import Cluster
from aegis_replication.config.sharding import ShardSettings, sharding_fields
from aegis_replication.errors import ConfigError
from tests.support import variants

AUTO = aegis.Sharding(shard_count=1, auto=True)


def test_file_variable_and_flag_accept_auto(tmp_path):
    (file := tmp_path / "aegis.toml").write_text('[sharding]\nshard_count = "auto"')

    configs = [
        aegis.load_config(file, environment={}),
        aegis.load_config(environment={"AEGIS_SHARDING__SHARD_COUNT": " Auto"}),
        aegis.load_config(file, flags={"sharding.shard_count": "4"}, environment={}),
    ]

    assert [each.shard_settings().sharding for each in configs] == [AUTO, AUTO, aegis.Sharding(shard_count=4)]


def test_misspelled_count_names_auto():
    with pytest.raises(ConfigError, match="or 'auto'"):
        aegis.load_config(flags={"sharding.shard_count": "automatic"}, environment={})
    with pytest.raises(ConfigError, match="'auto'"):
        aegis.open(shards="automatic")


def test_auto_cannot_be_combined_with_adaptive_off():
    with pytest.raises(ConfigError, match="always adaptive"):
        aegis.open(shards=aegis.Sharding(auto=True, adaptive=False))


@variants.quick("auto")
@pytest.mark.parametrize("shards", ["auto", aegis.Sharding("range", replication_factor=1, auto=True, busy_requests=7)])
async def test_cluster_starts_with_one_shard_and_warns_of_no_setting(shards):
    async with aegis.open(shards=shards, timeout=60) as db:
        await db.put("key", "value")
        overview = await Cluster(db).shards()

    assert (overview.sharding.auto, len(overview.shards)) == (True, 1)
    assert ShardSettings(sharding_fields(shards)).differences(overview.sharding) == []


def test_node_with_auto_is_told_how_an_existing_cluster_opts_in():
    (warning,) = ShardSettings({"shard_count": "auto"}).differences(aegis.Sharding("range", 1))

    assert "change it with `aegis shard policy`" in warning


def test_local_processes_pass_auto_to_their_nodes(tmp_path):
    cluster = LocalProcesses(tmp_path, sharding=local_sharding("auto", 3))

    assert aegis.load_config(environment=cluster._shard_settings("n1")).shard_settings().sharding == AUTO
