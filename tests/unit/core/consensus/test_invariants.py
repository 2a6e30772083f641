"""Tests that the invariant check detects a replica in an impossible state."""

import pytest

from aegis_replication._core.consensus.invariants import check
from tests.support.raft_replicas import campaign, replica, replicating


@pytest.mark.parametrize(("term", "vote", "reason"), [(1, "b", "term fell"), (2, "c", "changed from b to c")])
def test_check_detects_a_forgotten_term_or_vote(term, vote, reason):
    before = check(replica(term=2, vote="b"))

    with pytest.raises(AssertionError, match=reason):
        check(replica(term=term, vote=vote), before)


def test_check_detects_a_follower_that_verified_more_than_it_holds():
    raft = replica()
    raft.current_role.verified = 9

    with pytest.raises(AssertionError, match="verified 9 of 1"):
        check(raft)


def test_check_detects_a_candidate_that_voted_for_another():
    raft = campaign(replica())
    raft.current_role.state.voted_for = "b"

    with pytest.raises(AssertionError, match="candidate a voted for b"):
        check(raft)


def test_check_detects_a_leader_that_counts_entries_beyond_its_log():
    raft = replicating()
    raft.current_role.replication.progress["b"].match = 9

    with pytest.raises(AssertionError):
        check(raft)
