"""Tests of a leader that hands over without being asked."""

import pytest

from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.consensus.invariants import check
from aegis_replication._core.consensus.messages import AppendReply, TimeoutNow
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.consensus.timeouts import DISK_STALL_TIMEOUTS, RETRY_PAUSE_TIMEOUTS
from tests.support.raft_replicas import COMMANDS, replicating, settle, time_out, told


def successor(raft, answering):
    """Let a leader outlast the pause between transfers, and return the node that it tells to lead, or None."""
    until_ms = raft.deadline_ms + (RETRY_PAUSE_TIMEOUTS + 1) * raft.config.election_timeout_max_ms
    while raft.deadline_ms < until_ms:
        time_out(raft)
        sent = settle(raft)
        for peer in answering:
            sent += told(raft, peer, AppendReply(raft.term, 0, raft.log.last_index))
        for peer, message in sent:
            if type(message) is TimeoutNow:
                return peer
    assert raft.is_leader
    return None


@pytest.mark.parametrize(("answering", "expected"), [("bc", "c"), ("b", None)])
def test_leader_hands_over_only_to_a_responsive_voter_of_higher_priority(answering, expected):
    raft = replicating()
    raft.on_introduction("c", PeerInfo(priority=5))

    assert successor(raft, answering) == expected


def test_replaying_leader_hands_over_to_a_voter_of_equal_priority():
    raft = replicating()
    raft.current_role.state.is_replaying = True

    assert successor(raft, "b") == "b"


def test_check_detects_a_transfer_that_waits_for_a_disconnected_successor():
    raft = replicating()
    raft.transfer("b")
    raft.current_role.state.disconnected_members.add("b")

    with pytest.raises(AssertionError, match="writes wait for b"):
        check(raft)


def test_check_detects_a_log_that_grew_after_the_successor_was_told_to_lead():
    raft = replicating()
    raft.transfer("b")
    settle(raft)
    raft.current_role.leadership_transfer.last_index -= 1

    with pytest.raises(AssertionError, match="after b was told to lead"):
        check(raft)


def test_leader_with_a_full_disk_asks_a_declining_voter_again():
    raft = replicating(voters="ab")
    raft.on_room_changed(0)
    assert successor(raft, "b") == "b"

    told(raft, "b", TimeoutNow(raft.term))

    assert successor(raft, "b") == "b"


def test_joint_configuration_is_not_left_during_a_transfer():
    raft = replicating()
    joint = raft.propose_change(Remove("c"), joint=True)
    settle(raft)
    raft.transfer("b")

    told(raft, "b", AppendReply(raft.term, 0, joint.index))

    assert raft.log.committed == raft.log.last_index == joint.index


def test_only_member_keeps_leading_with_a_stalled_disk():
    raft = replicating(voters="a")
    raft.propose(COMMANDS, b"x", count=1)
    raft.take_output()
    until_ms = raft.deadline_ms + (DISK_STALL_TIMEOUTS + 1) * raft.config.election_timeout_max_ms

    while raft.deadline_ms < until_ms:
        time_out(raft)
        assert raft.is_leader
