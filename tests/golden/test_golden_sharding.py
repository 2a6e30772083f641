"""The configuration that ends a group without shards, and an adaptive catalog, keep their encodings."""

import json
from pathlib import Path

import msgspec

from aegis_replication._core.consensus.configuration import Configuration, decode_configuration
from aegis_replication.log import EntryId
from aegis_replication.shard import Shard
from aegis_replication.shard.catalog import Catalog, Placement, Sharding, SplitOrder

LAST = Configuration(("n1",), format=6, sharded_at=EntryId(3, 900), sharding=Sharding("range", 1, 5, False, 2000, 4096))
SPLITTING = Placement(Shard(2, voters=("n1",)), ("n1",), why="splits", split=SplitOrder(8, b"t", is_pinned=True))
CATALOG = Catalog(9, Sharding(auto=True, adaptive=True, busy_requests=50), placements={2: SPLITTING}, pinned=(b"m",))


def test_last_configuration_is_read_and_written_as_released():
    stored = bytes.fromhex(json.loads(Path(__file__).with_name("sharding-6.json").read_text())["configuration"])

    assert (decode_configuration(stored), LAST.encode()) == (LAST, stored)


def test_adaptive_catalog_is_read_and_written_as_released():
    stored = bytes.fromhex(json.loads(Path(__file__).with_name("sharding-6.json").read_text())["catalog"])

    assert (msgspec.msgpack.decode(stored, type=Catalog), msgspec.msgpack.encode(CATALOG)) == (CATALOG, stored)
