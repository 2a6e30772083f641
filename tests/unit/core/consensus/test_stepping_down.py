"""Tests of candidates and leaders that must leave leadership to another node."""

from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.consensus.messages import AppendReply, TimeoutNow
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication.log import EntryId
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import campaign, replica, replicating, settle, time_out, told


def test_candidate_that_lacks_a_committed_entry_does_not_campaign_again():
    raft = campaign(replica())
    raft.on_known_committed(EntryId(1, 5))

    time_out(raft)

    assert (raft.role, settle(raft)) == ("follower", [])


def test_leader_with_a_full_disk_retries_a_successor_that_declined():
    cluster = Cluster()
    cluster.elect("a")
    for name in "abc":
        cluster[name].on_room_changed(0)
    cluster.pass_time(1_000, 50)
    assert cluster.leaders == ["a"]

    cluster["b"].on_room_changed(None)
    cluster.pass_time(15_000, 50)

    assert cluster.leaders == ["b"]


def test_removed_leader_steps_down_although_its_successor_declines():
    raft = replicating(voters="ab")
    raft.propose_change(Remove("a"))
    settle(raft)
    assert ("b", TimeoutNow(raft.term)) in told(raft, "b", AppendReply(raft.term, 0, raft.log.last_index))

    raft.step("b", TimeoutNow(raft.term))

    assert raft.role == "follower"


def test_removed_leader_steps_down_without_a_successor():
    raft = replicating(voters="ab")
    raft.propose_change(Remove("a"))
    settle(raft)
    raft.step("b", AppendReply(raft.term, 0, raft.log.last_index))

    raft.on_introduction("b", PeerInfo(priority=0))
    settle(raft)

    assert raft.role == "follower"
