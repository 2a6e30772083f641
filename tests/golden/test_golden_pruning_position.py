"""A pruning continues at the stored position of entry format 16."""

from pathlib import Path

import msgspec

from tests.golden.make_pruning_position import SCRIPT
from tests.unit.sqlite.test_other_half import LOWER, Shard


def test_pruning_skips_what_the_position_has_visited(tmp_path):
    stored = Path(__file__).with_name("pruning-16.position").read_bytes()
    shard = Shard(tmp_path / "shard.db", f"{SCRIPT}; delete from c", LOWER)
    expected = [key for key in shard.keys("t") if LOWER.owns(key) or key >= b"key 25"]

    shard.prune(msgspec.msgpack.decode(stored))

    assert shard.keys() == expected != shard.own_keys()
    assert 0 < shard.halves.percent_at(stored) < 99
    shard.db.disconnect()
