"""Tests of compaction after a replica's own snapshot."""

from aegis_replication.log import EntryId
from tests.support.raft_replicas import replica, snapshot_meta


def test_snapshot_that_is_saved_late_does_not_replace_a_newer_one():
    raft = replica(entries=[], snapshot=snapshot_meta(1, 9), base=EntryId(1, 9))

    raft.on_snapshot_saved(snapshot_meta(1, 5), 6)

    assert raft.take_output().write is None
