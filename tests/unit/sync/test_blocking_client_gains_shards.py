"""A blocking embedded database continues when its cluster gains shards."""

import pytest

from aegis_replication import Sharding, sync
from aegis_replication.cluster import EnableShards
from tests.support import variants


@variants.quick("hash")
@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_blocking_database_keeps_its_lock_watch_and_scan(strategy: str) -> None:
    with sync.open(timeout=60) as db, db.lock("report", ttl=60) as held, db.watch(prefix="key/") as changes:
        db.batch().put("key/a", "1").put("key/b", "1").commit()
        scan = db.scan(prefix="key/", page_size=1)
        assert next(scan).key == b"key/a"

        db.manage(EnableShards(Sharding(strategy, shard_count=2, replication_factor=1)))

        assert db.batch().fence(held).put("key/c", "1").commit()
        assert [each.key for each in scan] == [b"key/b", b"key/c"]
        assert sorted(changes.get(timeout=60).key for _ in range(3)) == [b"key/a", b"key/b", b"key/c"]
        assert db.shard_map().strategy == strategy
