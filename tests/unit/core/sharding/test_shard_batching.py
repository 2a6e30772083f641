"""Tests of many shards on one node: batching under load, idle shards and shared limits."""

import pytest

from aegis_replication._core.protocol import wire
from tests.support.sharded_group_lab import ShardedGroupLab, put_body


@pytest.fixture
def cluster():
    return ShardedGroupLab(1, 4, replication_factor=1)


def put_at_once(cluster, count, value=b"v", prefix=b""):
    """Return how many of `count` writes are answered before any time passes."""
    keys = [b"%s%d" % (prefix, number) for number in range(count)]
    numbers = [cluster.send("n1", wire.COMMAND, cluster.shard_of(key), put_body(key, value)) for key in keys]
    cluster.run()
    return sum(number in cluster.replies for number in numbers)


def test_sequential_or_single_shard_writes_have_no_batching_delay(cluster):
    assert [put_at_once(cluster, 1) for _ in range(20)] == [1] * 20
    assert [put_at_once(cluster, 20, prefix=b"{tag}") for _ in range(3)] == [20] * 3


def test_busy_node_batches_small_commands_into_one_entry_per_shard(cluster):
    put_at_once(cluster, 30)
    cluster.writes.clear()

    assert [put_at_once(cluster, 10) for _ in range(3)] == [0, 0, 0]
    assert cluster.cores["n1"].deadline_ms <= cluster.now_ms + 10
    cluster.pass_time(10, step_ms=10)

    counts = [entry.count for _, write in cluster.writes for entry in write.entries]
    assert (sum(counts), len(counts)) == (30, 4)


def test_many_or_large_commands_end_batching_delay(cluster):
    put_at_once(cluster, 30)

    assert put_at_once(cluster, 200) == 200
    assert put_at_once(cluster, 1, bytes(300_000)) == 1


def test_loop_iteration_skips_idle_shards(cluster):
    cluster.pass_time(1, step_ms=1)

    put_at_once(cluster, 1)

    touched = [group for group, each in cluster.cores["n1"].replicas.items() if each.now_ms == cluster.now_ms]
    assert touched == [0, cluster.shard_of(b"0")]


def test_node_byte_limits_are_divided_among_shards(cluster):
    own, whole = cluster.raft("n1").config, cluster.raft("n1", 0).config

    assert 4 * own.snapshot_log_bytes == whole.snapshot_log_bytes
    assert 4 * own.max_uncommitted_bytes == whole.max_uncommitted_bytes


@pytest.mark.long
def test_the_heartbeats_of_all_shards_are_due_together(cluster):
    for shard in (2, 3, 4, 5):
        cluster.raft("n1", shard).current_role.deadline_ms += 7 * shard

    cluster.pass_time(200, step_ms=1)

    assert len({cluster.raft("n1", shard).deadline_ms for shard in (2, 3, 4, 5)}) == 1
