"""Check the configuration file that docs/how-to/sharding.md shows."""

import re
import tomllib
from pathlib import Path

from aegis_replication.config import load_config

PAGE = (Path(__file__).parents[2] / "docs" / "how-to" / "sharding.md").read_text(encoding="utf-8")
SETTINGS = {
    "replication": {"replication_factor": 3, "consistency_level": "quorum"},
    "raft": {"election_timeout_min": 150, "election_timeout_max": 300, "heartbeat_interval": 50},
    "sharding": {"strategy": "hash", "shard_count": 16, "auto_rebalance": True},
}


def test_complete_configuration_file_loads_with_its_values(tmp_path):
    text = re.search(r"### Use a configuration file\n.*?```toml\n(.*?)```", PAGE, re.DOTALL)[1]
    path = tmp_path / "aegis.toml"
    path.write_text(text, encoding="utf-8")

    config = load_config(path, environment={})

    loaded = {name: {key: getattr(getattr(config, name), key) for key in keys} for name, keys in SETTINGS.items()}
    assert loaded == SETTINGS
    assert tomllib.loads(text) == SETTINGS  # the defaults would hide a missing line
