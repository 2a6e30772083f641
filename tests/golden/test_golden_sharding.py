"""The configuration that ends a group without shards keeps its encoding."""

import json
from pathlib import Path

from aegis_replication._core.consensus.configuration import Configuration, decode_configuration
from aegis_replication.log import EntryId
from aegis_replication.shard.catalog import Sharding

LAST = Configuration(("n1",), format=6, sharded_at=EntryId(3, 900), sharding=Sharding("range", 1, 5, False, 2000, 4096))


def test_last_configuration_is_read_and_written_as_released():
    stored = bytes.fromhex(json.loads(Path(__file__).with_name("sharding-6.json").read_text())["configuration"])

    assert (decode_configuration(stored), LAST.encode()) == (LAST, stored)
