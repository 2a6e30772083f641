"""Tests of how shard leaders pause and freeze their shards for a consistent backup."""

from zlib import crc32

import msgspec
import pytest

from aegis_replication._core.groups import backups
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import SplitShard
from aegis_replication._core.replica.events import DiskSpaceChanged
from aegis_replication.shard.backups import PAUSE_MS, Find, Pause, Read, Release, Resume
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab, put_body


def ask(cluster, request, node="n1"):
    return cluster.ask(node, wire.SHARD_BACKUP, 0, msgspec.msgpack.encode(request))


@pytest.fixture
def paused():
    """A cluster in which n1 has paused the shard for backup 1."""
    cluster = ShardedGroupLab(4, auto_rebalance=False)
    cluster.put(b"key", b"before")
    assert ask(cluster, Pause(1, (SHARD,)))[0] == wire.OK
    return cluster


@pytest.mark.long
def test_backup_pauses_block_writes_but_not_reads(paused):
    ask(paused, Pause(2, (SHARD,)))
    write = paused.send("n1", wire.COMMAND, SHARD, put_body(b"key", b"after"))

    assert ask(paused, Resume(1)) == (wire.OK, None)
    paused.pass_time(100)
    assert paused.get(b"key") == b"before"
    assert ask(paused, Resume(2)) == (wire.OK, None)

    assert paused.replies[write][0] == wire.OK


@pytest.mark.long
def test_pause_timeout_resumes_writes_and_invalidates_backup(paused):
    write = paused.send("n1", wire.COMMAND, SHARD, put_body(b"key", b"after"))

    paused.pass_time(PAUSE_MS)

    assert paused.replies[write][0] == wire.OK
    assert ask(paused, Resume(1)) == (wire.DROPPED, "group 2 resumed before all leaders had paused")


@pytest.mark.long
def test_partitioned_leader_does_not_confirm_backup(paused):
    paused.cut("n1", SHARD)

    assert ask(paused, Resume(1)) == (wire.DROPPED, "group 2 has changed its leader")


@pytest.mark.long
def test_frozen_state_stays_readable_after_writes_split_and_move(paused, monkeypatch):
    monkeypatch.setattr(backups, "CHUNK_BYTES", 5)
    pieces = list(paused.cores["n1"].replicas[SHARD].machine.freeze())
    ask(paused, Resume(1))
    paused.put(b"key", b"after")
    paused.manage(SplitShard(SHARD, generation=1, at=b"key"))
    paused.rest()
    paused.move("n1", "n4")

    state, checksums = b"", []
    while (chunk := ask(paused, Read(1, SHARD, len(state)))[1])[0]:
        state += chunk[0]
        checksums.append(chunk[1])

    assert paused.shard_of(b"key") != SHARD
    assert "n1" not in paused.holders()
    assert state == b"".join(pieces)
    assert list(filter(None, checksums)) == [crc32(piece) for piece in pieces]


@pytest.mark.long
def test_concurrent_backups_are_limited_and_idle_ones_expire(paused, monkeypatch):
    monkeypatch.setattr(backups, "KEPT_MS", 1000)
    for number in range(2, backups.BACKUPS_MAX + 1):
        ask(paused, Pause(number, (SHARD,)))

    assert ask(paused, Pause(9, (SHARD,))) == (wire.DROPPED, "4 other backups are in progress")
    ask(paused, Release(1))
    paused.pass_time(600)
    ask(paused, Find(2))
    paused.pass_time(600)

    assert list(paused.cores["n1"].backups.running) == [2]


def test_out_of_order_or_malformed_backup_requests_are_refused(paused):
    misplaced = [Pause(1, (SHARD,)), Pause(2, (SHARD, 99)), Resume(2), Read(1, 0, 0), Read(1, SHARD, 7)]

    assert {ask(paused, request)[0] for request in misplaced} == {wire.DROPPED}
    assert {ask(paused, request)[0] for request in ("text", Pause(2, (SHARD,), 10**9))} == {wire.INVALID}
    assert paused.cores["n1"].replicas[SHARD].commands.pauses == 1


@pytest.fixture
def stuck():
    """A cluster in which n1 has frozen the shard for backup 1, and holds a write that no follower has room for."""
    cluster = ShardedGroupLab(auto_rebalance=False)
    cluster.put(b"key", b"before")
    for name in ("n2", "n3"):
        cluster.cores[name].handle(DiskSpaceChanged(0, "the disk is full"))
    cluster.send("n1", wire.COMMAND, SHARD, put_body(b"key", b"stuck"))
    assert ask(cluster, Pause(1, (SHARD,)))[0] == wire.OK
    return cluster


def test_backup_does_not_depend_on_a_write_that_no_majority_has_room_for(stuck):
    assert ask(stuck, Resume(1)) == (wire.OK, None)

    _, (first, _, following) = ask(stuck, Read(1, SHARD, 0, is_batched=True))
    assert b"before" in first + b"".join(chunk[0] for chunk in following)


@pytest.mark.long
def test_write_that_commits_after_the_freezing_invalidates_backup(stuck):
    for name in ("n2", "n3"):
        stuck.cores[name].handle(DiskSpaceChanged(None, ""))
    stuck.pass_time(1500)

    assert stuck.get(b"key") == b"stuck"
    assert ask(stuck, Resume(1))[0] == wire.DROPPED
