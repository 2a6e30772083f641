"""A configuration with cluster settings keeps its encoding."""

import json
from pathlib import Path

from aegis_replication._core.consensus.cluster_settings import ClusterSettings
from aegis_replication._core.consensus.configuration import Configuration, decode_configuration


def test_cluster_settings_are_read_and_written_as_released():
    stored = bytes.fromhex(json.loads(Path(__file__).with_name("settings-3.json").read_text())["configuration"])
    configuration = Configuration(("n1",), format=3, settings=ClusterSettings("all", 4096, 2))

    assert (decode_configuration(stored), configuration.encode()) == (configuration, stored)
