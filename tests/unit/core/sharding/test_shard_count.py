"""A cluster that begins with one shard splits until it has `shard_count` shards."""

import pytest
from msgspec.structs import replace

from aegis_replication._core.sharding import splits
from aegis_replication.partition.ranges import even_ranges
from tests.support.sharded_group_lab import ShardedGroupLab

KEYS = [b"key %d" % number for number in range(12)]


def want_shards(cluster, count):
    """Commit a catalog whose `shard_count` is `count`, as the first catalog of a converted cluster has."""
    core, catalog = cluster.cores[cluster.leader()], cluster.catalog
    core._replica(0)
    core.manager._revise(replace(catalog, sharding=replace(catalog.sharding, shard_count=count)), core._effects)
    cluster.run()


def starts(cluster):
    return sorted(shard.start for shard in cluster.catalog.shards)


@pytest.mark.long
@pytest.mark.parametrize("keys", [KEYS, []], ids=["filled", "empty"])
def test_hash_shards_get_the_boundaries_of_a_new_cluster(keys):
    cluster = ShardedGroupLab(4, split_bytes=0)
    for key in keys:
        cluster.put(key, key)

    want_shards(cluster, 5)
    assert not cluster.overview.is_at_rest
    cluster.rest()

    assert starts(cluster) == [each.start for each in even_ranges(5)]
    assert [cluster.get(key) for key in keys] == keys
    assert sorted(cluster.replica_counts()) == [3, 4, 4, 4]


@pytest.mark.long
def test_next_catalog_leader_completes_the_splits():
    cluster = ShardedGroupLab(3)
    want_shards(cluster, 4)
    cluster.until(lambda: cluster.catalog.splits)

    cluster.kill(cluster.leader())

    cluster.until(lambda: len(cluster.catalog.shards) == 4)
    assert starts(cluster) == [each.start for each in even_ranges(4)]


def test_range_catalog_of_an_earlier_release_ignores_its_shard_count():
    cluster = ShardedGroupLab(1, 16, strategy="range", replication_factor=1)
    for key in KEYS:
        cluster.put(key, key)

    cluster.rest()

    assert starts(cluster) == [b""]


@pytest.mark.long
def test_the_largest_shard_count_is_reached_with_bounded_concurrency():
    cluster, ordered = ShardedGroupLab(1, replication_factor=1), []

    def is_complete():
        ordered.append(sum(each.split is not None for each in cluster.catalog.placements.values()))
        return cluster.catalog.splits == 255

    want_shards(cluster, 256)
    cluster.until(is_complete)

    assert starts(cluster) == [each.start for each in even_ranges(256)]
    assert max(ordered) == splits.CONCURRENT_INITIAL_SPLITS_MAX
