"""`aegis shard policy` and `aegis config show` print the shard settings that are in force."""

import pytest

from aegis_replication import Sharding, sync
from aegis_replication._core.protocol.management import ShardOverview, ShardRow
from aegis_replication.cli.shard import _policy_in_force
from aegis_replication.cluster import Describe
from tests.support.free_ports import NOBODY, addresses


def policy(aegis, *flags):
    return aegis("shard", "policy", *flags, "-o", "json").json


@pytest.mark.parametrize("served", [Sharding(strategy="range", replication_factor=1)], indirect=True)
def test_policy_tells_the_minimum_from_the_current_number_of_shards(aegis, served):
    assert aegis("shard", "split", "2", "--at", "m").code == 0

    shown = policy(aegis)

    assert (shown["shard_count"], shown["shard_count_min"], shown["adaptive"]) == (2, 1, True)


@pytest.mark.parametrize("served", [Sharding(shard_count=2, replication_factor=1, split_bytes=0)], indirect=True)
def test_turning_auto_off_prints_the_minimum_that_applies_again(aegis, served):
    assert policy(aegis, "--auto", "on")["shard_count_min"] == 1
    assert aegis("shard", "merge", "3").code == 0

    ran = aegis("shard", "policy", "--auto", "off", "-o", "json")

    assert (ran.json["shard_count"], ran.json["shard_count_min"], ran.json["adaptive"]) == (2, 2, True)
    assert "splitting to reach the minimum of 2" in ran.err


@pytest.mark.long
@pytest.mark.parametrize("served", [Sharding(shard_count=16, replication_factor=1, split_bytes=4096)], indirect=True)
def test_policy_prints_the_split_size_that_auto_has_raised(aegis, served):
    before, after = policy(aegis), policy(aegis, "--auto", "on")

    assert (before["split_bytes"], before["current_split_bytes"]) == (4096, 4096)
    assert (after["split_bytes"], after["current_split_bytes"]) == (4096, 8192)


@pytest.mark.long
def test_policy_says_which_settings_the_cluster_cannot_apply_yet(aegis):
    (address,) = addresses(1)
    with sync.open(listen=address, shards="auto", timeout=60) as db:
        db.manage(Describe())

        ran = aegis("shard", "policy", "--endpoints", address, "--timeout", "60")

    assert "replication_factor = 3 needs 3 nodes" in ran.err


def test_config_show_prints_one_shard_for_range_sharding(aegis, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("AEGIS_SHARDING__STRATEGY", "range")

    ran = aegis("config", "show", "--origin", "-o", "json")

    assert ran.json["sharding"]["shard_count"] == {"value": 1, "unit": "shards", "origin": "sharding.strategy"}
    assert ran.err == ""


@pytest.mark.long
@pytest.mark.parametrize(
    ("shards", "reason"), [(2, "already belongs to a sharded cluster"), (None, "belongs to a cluster without shards")]
)
def test_config_show_says_that_an_existing_cluster_keeps_its_shard_settings(
    aegis, tmp_path, monkeypatch, small_segments, shards, reason
):
    monkeypatch.chdir(tmp_path)
    sync.open("aegis-data", shards=shards).start().close()
    monkeypatch.setenv("AEGIS_SHARDING__SHARD_COUNT", "8")

    assert f"aegis-data {reason}, so replication_factor and [sharding] have no effect" in aegis("config", "show").err


@pytest.mark.long
def test_config_show_says_that_a_joining_node_takes_the_shard_settings_of_its_cluster(aegis, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "aegis.toml").write_text(f"[cluster]\nnode_id = 'n4'\njoin = ['{NOBODY}']")

    assert "this node joins an existing cluster" in aegis("config", "show", "aegis.toml").err


@pytest.mark.parametrize("served", [Sharding("range", replication_factor=1)], indirect=True)
def test_dry_run_of_a_split_fails_for_a_shard_without_a_midpoint(aegis, served):
    ran = aegis("shard", "split", "2", "--dry-run")

    assert ran.code != 0
    assert "has no midpoint" in ran.err


@pytest.mark.parametrize("keys", [0, None])
def test_policy_omits_adaptive_for_a_storage_engine(keys):
    row = ShardRow(2, ("n1",), ("n1",), "n1", keys, 0)
    overview = ShardOverview(1, Sharding(auto=True), (row,), (), (), (), (), 0.0, 0, 0, ())

    assert ("adaptive" in _policy_in_force(overview)) == (keys is not None)
