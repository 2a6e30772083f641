"""Tests of how a sharded node opens its replicas, checks its peers and dispatches their messages."""

from functools import partial
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from aegis_replication._core.assembly import sharded_groups
from aegis_replication._core.assembly.options import ShardOptions
from aegis_replication._core.consensus.messages import HeartbeatReplies
from aegis_replication._core.consensus.peer_info import SINGLE_GROUP, Cause
from aegis_replication._core.engines.shards.own_replica import FIXED_SHARDS, OwnShards
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import MergeShard, SplitShard, encode_management
from aegis_replication._core.replica.events import DiskSpaceChanged, Received, SnapshotsDropped
from aegis_replication._core.sharding.move_targets import find_missing
from aegis_replication.errors import StorageError
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.shard.reports import SplitReadiness
from aegis_replication.state_machine import commands
from tests.support import sharded_group_lab
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab, put_body


@pytest.fixture
def cluster():
    return ShardedGroupLab(1, replication_factor=1, strategy="range")


def restart(cluster, *, is_new=False, **options):
    """Restart n1 with other ShardOptions, and let it run for more than one period."""
    cluster.kill("n1")
    with patch.object(sharded_group_lab, "ShardOptions", partial(ShardOptions, **options)):
        cluster.start("n1", is_new=is_new, joins=False)
    cluster.pass_time(400)


def test_own_machine_that_fails_to_open_is_tried_once_and_the_node_keeps_running(cluster):
    own = Mock(OwnShards, make=Mock(side_effect=StorageError("a bad file")))

    restart(cluster, own=own)

    assert "a bad file" in cluster.cores["n1"].open_failures[SHARD]
    assert (cluster.leader(), cluster.holders()) == ("n1", [])
    own.make.assert_called_once()
    own.keep_only.assert_called_once()
    own.drop.assert_not_called()


def test_key_value_shard_that_fails_to_open_stops_the_node(cluster):
    with pytest.raises(StorageError, match="a bad file"):
        restart(cluster, is_new=True, make_machine=Mock(side_effect=StorageError("a bad file")))


def test_machine_that_cannot_split_is_not_given_a_shard_that_has_split(cluster):
    cluster.split(b"m")

    restart(cluster, own=(own := Mock(OwnShards)))

    assert "Splittable" in cluster.cores["n1"].open_failures[SHARD]
    own.make.assert_not_called()


def test_replica_that_opens_on_a_full_disk_knows_that_it_is_full(cluster):
    node = cluster.cores["n1"]
    cluster.holds = lambda name, answer: answer.group == SHARD
    cluster.manage(SplitShard(SHARD, 1, b"m"))
    cluster.until(lambda: cluster.held and cluster.raft("n1").log.last_index > node.replicas[SHARD].applied)
    assert not cluster.holders(SHARD + 1)

    node.handle(DiskSpaceChanged(100_000, "the disk is full"))
    cluster.holds = lambda name, answer: False
    for answer in cluster.held:
        node.handle(answer)
    cluster.until(lambda: cluster.holders(SHARD + 1))

    assert node.replicas[SHARD + 1].full == "the disk is full"


def test_peer_with_another_machine_is_refused(cluster):
    node = cluster.cores["n1"]

    refusal = node.peer_refusal("n2", replace(node.peer_info, features=SINGLE_GROUP, commands=b""))

    assert refusal.cause == Cause.SHARDING
    assert "same --state-machine" in str(refusal)


def test_target_of_a_move_must_read_the_entry_format_of_the_shard(cluster):
    node = cluster.cores["n1"]
    older = replace(node.peer_info, format_highest=FORMAT_HIGHEST - 1)

    assert find_missing(node.replicas[SHARD], node.peer_info) == ""
    assert find_missing(node.replicas[SHARD], older) == f"entry format {FORMAT_HIGHEST}"


def test_key_value_shard_ignores_the_split_readiness_of_an_engine(cluster):
    cluster.cores["n1"].handle(Received("n2", SHARD, SplitReadiness(1, "no room", 1000)))

    cluster.split(b"m")

    assert len(cluster.catalog.placements) == 2


def test_heartbeat_reply_for_an_absent_shard_is_ignored():
    cluster = ShardedGroupLab(2, replication_factor=2)
    source, target, _, replies = next(each for each in cluster.sent if type(each[3]) is HeartbeatReplies)
    cluster.sent.clear()

    cluster.cores[target].handle(Received(source, 0, HeartbeatReplies([(9, replies.items[0][1])])))
    cluster.run()

    assert not cluster.sent


def test_read_of_a_merged_shard_is_outdated_and_that_of_an_unknown_one_has_moved(cluster):
    cluster.split(b"m")
    cluster.merge(SHARD + 1, SHARD)
    body = wire.GENERATION.pack(2) + wire.encode_read(0, commands.encode_query(commands.Get(b"z")))

    assert [cluster.ask("n1", wire.READ, shard, body)[0] for shard in (SHARD + 1, 9)] == [wire.OUTDATED, wire.MOVED]


def test_full_batch_reaches_its_shards_before_the_turn_ends(monkeypatch):
    monkeypatch.setattr(sharded_groups, "_BATCHED_MAX", 3)
    cluster = ShardedGroupLab(1, 2, replication_factor=1)
    shard, accepted = cluster.shard_of(b"key"), []

    for _ in range(4):
        cluster.send("n1", wire.COMMAND, shard, put_body(b"key", b"value"))
        accepted.append(cluster.cores["n1"].replicas[shard].intake.accepted_count)

    assert accepted == [0, 0, 3, 3]


@pytest.mark.parametrize("change", [SplitShard(SHARD, 1, b"m"), MergeShard(SHARD, SHARD + 1)])
def test_own_machine_that_cannot_split_keeps_its_number_of_shards(cluster, change):
    restart(cluster, own=Mock(OwnShards, make=Mock(side_effect=StorageError("the refusal needs no machine"))))

    _, detail = cluster.ask("n1", wire.MANAGE, 0, encode_management(change))

    assert FIXED_SHARDS in str(detail)


def test_files_of_an_own_machine_without_a_log_are_deleted_before_it_opens(cluster):
    restart(cluster, is_new=True, own=(own := Mock(OwnShards, make=Mock(side_effect=StorageError("a bad file")))))

    assert [name for name, _, _ in own.method_calls] == ["keep_only", "drop", "make"]


def test_files_of_an_own_machine_are_deleted_after_its_snapshots(cluster):
    restart(cluster, own=(own := Mock(OwnShards, make=Mock(side_effect=StorageError("a bad file")))))

    cluster.cores["n1"].handle(SnapshotsDropped(SHARD))

    own.drop.assert_called_once_with(SHARD)


def test_command_for_the_only_shard_is_not_batched(cluster):
    cluster.send("n1", wire.COMMAND, SHARD, put_body(b"key", b"value"))

    assert cluster.cores["n1"].replicas[SHARD].intake.accepted_count == 1
