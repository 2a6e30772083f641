"""Tests of a replica that has lost an entry, or may have lost its directory."""

from random import Random

import pytest

from aegis_replication._core.consensus.bootstrap import Bootstrap
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._core.consensus.messages import EntryFound, VoteReply
from aegis_replication.log import EntryId
from tests.support.raft_cluster import Disk
from tests.support.raft_replicas import GROUP, CheckedRaft, log_of, only, replica, request_vote, settle, told


def new_replica(founding):
    return CheckedRaft(
        node="a",
        group=GROUP,
        config=RaftConfig(node_id="a", peers=list("abc")),
        recovered=Disk().recovered(),
        bootstrap=make_configuration("abc"),
        random=Random(0),
        now_ms=0.0,
        founding=founding,
    )


@pytest.mark.parametrize(("last", "granted"), [((2, 4), False), ((2, 5), True)])
def test_new_directory_votes_only_for_a_log_with_the_newest_reported_configuration(last, granted):
    founding = Bootstrap("bc")
    founding.record_peer_log("b", True)
    founding.record_peer_log("c", True, EntryId(2, 5))
    raft = new_replica(founding)

    assert only(told(raft, "b", request_vote(3, last)), VoteReply) == [VoteReply(3, granted)]


def test_damage_is_reported_until_the_intact_copy_is_durable():
    raft = replica(log=(1, 1, 1), damaged=[2])
    assert raft.repair.describe() == "entry 2 is damaged on this disk: waiting for b, c"

    raft.step("b", EntryFound(log_of(1, 1)[1]))
    assert "is being written" in raft.repair.describe()

    settle(raft)
    assert raft.repair.describe() == ""
