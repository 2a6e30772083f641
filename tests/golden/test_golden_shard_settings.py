"""A catalog's shard settings keep their meaning, including the two choices that have stored values of their own."""

import json
from pathlib import Path

import msgspec
import pytest

from aegis_replication.shard.catalog import Sharding, from_stored, to_stored

GOLDEN = json.loads(Path(__file__).with_name("shard-settings-1.json").read_text())


@pytest.mark.parametrize(
    ("name", "given", "shards"),
    [("defaults", Sharding("range"), 1), ("chosen", Sharding("range", 16, split_bytes=2**26), 16)],
)
def test_shard_settings_are_read_and_written_as_released(name, given, shards):
    stored = bytes.fromhex(GOLDEN[name])
    found = from_stored(msgspec.msgpack.decode(stored, type=Sharding))

    assert (found.shards_min, found.split_bytes) == (shards, 2**26)
    assert msgspec.msgpack.encode(to_stored(given)) == stored
