"""A new cluster's replication factor is at most the limit of voters."""

import pytest

from aegis_replication.config import load_config
from aegis_replication.config.sharding import ShardSettings, requested_sharding
from aegis_replication.errors import ConfigError


def test_file_with_too_high_a_factor_loads_only_for_an_existing_directory(tmp_path):
    file, flags = tmp_path / "aegis.toml", {"node.data": str(tmp_path / "data")}
    file.write_text("[replication]\nreplication_factor = 26\n[sharding]\nshard_count = 16\n")

    with pytest.raises(ConfigError, match="replication_factor = 26: a shard has at most 25 voters"):
        load_config(file, flags=flags)
    (tmp_path / "data").mkdir()

    assert load_config(file, flags=flags).replication.replication_factor == 26


def test_founders_and_restores_refuse_too_high_a_factor():
    with pytest.raises(ConfigError, match="at most 25 voters"):
        ShardSettings({"replication_factor": 26}).check_initial_voters(30)
    with pytest.raises(ConfigError, match="at most 25 voters"):
        requested_sharding(4, None, 26)
