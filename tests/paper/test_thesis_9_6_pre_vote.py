"""Raft thesis §9.6: pre-vote, in which a node checks that it could win before it starts an election."""

import pytest

from aegis_replication._core.consensus.messages import AppendReply, RequestVote, VoteReply
from aegis_replication.log import EntryId
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    append,
    leader,
    only,
    replica,
    replicating,
    request_vote,
    settle,
    time_out,
    told,
)
from tests.support.variants import long


def test_pre_candidate_changes_neither_term_nor_vote() -> None:
    """A candidate only increments its term if it first learns from a majority that they would be willing to vote."""
    raft = replica(term=3, log=(1, 3))

    time_out(raft)
    output = raft.take_output()

    assert (raft.role, raft.term, raft.voted_for) == ("pre-candidate", 3, None)
    assert output.messages == [(peer, RequestVote(4, EntryId(3, 2), pre=True)) for peer in "bc"]
    assert output.write is None


def test_a_pre_candidate_forgets_its_leader() -> None:
    """Otherwise it would still consider the leader active, and refuse the pre-votes of others."""
    raft = replica(term=3)
    raft.step("b", append(3))

    time_out(raft)

    assert raft.leader is None


def test_a_majority_of_pre_votes_starts_the_election() -> None:
    """Thesis §9.6: a candidate only increments its term if a majority would vote for it."""
    raft = replica(term=3, voters="abcde")
    time_out(raft)

    raft.step("b", VoteReply(4, True, pre=True))
    assert raft.role == "pre-candidate"
    raft.step("c", VoteReply(4, True, pre=True))

    assert (raft.role, raft.term, raft.voted_for) == ("candidate", 4, "a")


def test_pre_votes_for_another_term_do_not_count() -> None:
    """§5.1: an answer to an earlier campaign."""
    raft = replica(term=3)
    time_out(raft)

    raft.step("b", VoteReply(3, True, pre=True))
    raft.step("c", VoteReply(9, True, pre=True))

    assert (raft.role, raft.term) == ("pre-candidate", 3)


def test_vote_does_not_count_as_pre_vote() -> None:
    """A late vote of this term's lost election says nothing about the next."""
    raft = replica(term=3)
    time_out(raft)

    raft.step("b", VoteReply(3, True))

    assert raft.role == "pre-candidate"


def test_pre_vote_does_not_count_as_vote() -> None:
    """A pre-vote is not binding, so a late one must not elect a candidate."""
    raft = replica(term=3, voters="abcde")
    time_out(raft)
    for voter in "bc":
        raft.step(voter, VoteReply(4, True, pre=True))
    settle(raft)

    for voter in "de":
        raft.step(voter, VoteReply(4, True, pre=True))

    assert raft.role == "candidate"


def test_granting_pre_vote_changes_no_state() -> None:
    """Pre-votes can be granted to any number of candidates, and change neither term, vote nor election timer."""
    raft = replica(term=3)
    before = raft.deadline_ms

    answers = [told(raft, source, request_vote(4, pre=True)) for source in "bcb"]

    assert answers == [[(source, VoteReply(4, True, pre=True))] for source in "bcb"]
    assert (raft.term, raft.voted_for, raft.deadline_ms) == (3, None, before)


def test_pre_vote_is_refused_while_leader_is_active() -> None:
    """A server grants only if it has not heard from a valid leader for a baseline election timeout."""
    raft = replica(term=3)
    raft.step("b", append(3))
    settle(raft)
    raft.tick(149)
    assert told(raft, "c", request_vote(4, pre=True)) == [("c", VoteReply(3, False, pre=True))]

    raft.tick(150)

    assert told(raft, "c", request_vote(4, pre=True)) == [("c", VoteReply(4, True, pre=True))]


def test_pre_vote_is_refused_to_outdated_log() -> None:
    """A server grants a pre-vote only if the candidate's log is sufficiently up-to-date."""
    raft = replica(term=3, log=(1, 3))

    assert told(raft, "b", request_vote(4, last=(1, 50), pre=True)) == [("b", VoteReply(3, False, pre=True))]


def test_a_leader_refuses_pre_votes() -> None:
    """A leader always knows of an active leader: itself."""
    raft = replicating()

    sent = told(raft, "b", request_vote(raft.term + 1, pre=True))

    assert sent == [("b", VoteReply(raft.term, False, pre=True))]


def test_stale_pre_vote_is_refused_with_current_term() -> None:
    """If it were dropped, a stale candidate would retry forever, and nodes in mixed terms would elect no leader."""
    raft = replica(term=8)

    assert told(raft, "b", request_vote(5, pre=True)) == [("b", VoteReply(8, False, pre=True))]


def test_pre_candidate_adopts_later_term_from_refusal() -> None:
    """Else nodes with the longest log and nodes in the highest term would block each other."""
    raft = replica(term=3)
    time_out(raft)

    raft.step("b", VoteReply(8, False, pre=True))

    assert (raft.role, raft.term) == ("follower", 8)


def test_leader_is_elected_when_highest_term_has_shortest_log() -> None:
    """One node has the highest term, the others have the longest log. They elect a leader all the same."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.isolate("c")
    cluster.put()
    cluster.run()
    for _ in range(3):
        time_out(cluster["c"])
        cluster["c"].step("a", VoteReply(cluster["c"].term + 1, True, pre=True))
        cluster["c"].step("b", VoteReply(cluster["c"].term + 1, True, pre=True))
        cluster.run()
    assert cluster["c"].term > cluster["a"].term
    cluster.crash("a")
    cluster.heal()

    cluster.pass_time(3000)

    assert cluster.leaders == ["b"]
    assert cluster["c"].log.last == cluster["b"].log.last


def test_pre_candidate_refused_by_majority_reverts_to_follower() -> None:
    """It can no longer win, so it doesn't wait for its timeout."""
    raft = replica(term=3)
    time_out(raft)

    for voter in "bc":
        raft.step(voter, VoteReply(3, False, pre=True))

    assert (raft.role, raft.term) == ("follower", 3)


def test_a_pre_candidate_follows_a_leader_of_its_term() -> None:
    """The leader was only slow."""
    raft = replica(term=3)
    time_out(raft)

    raft.step("b", append(3))

    assert (raft.role, raft.leader, raft.term) == ("follower", "b", 3)


def test_pre_candidate_retries_after_timeout_in_same_term() -> None:
    """§5.2, for pre-votes; the term stays."""
    raft = replica(term=3)
    time_out(raft)
    settle(raft)

    time_out(raft)

    assert (raft.role, raft.term) == ("pre-candidate", 3)
    assert len(only(settle(raft), RequestVote)) == 2


def test_rejoining_partitioned_node_does_not_disrupt_leader() -> None:
    """A partitioned server will not be able to increment its term."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put()
    cluster.isolate("c")
    cluster.pass_time(5000, step_ms=50)
    term = cluster["a"].term
    cluster.heal()

    cluster.pass_time(1000)

    assert (cluster.leaders, cluster["a"].term, cluster["c"].term) == (["a"], term, term)


def test_without_pre_vote_rejoining_node_forces_new_term() -> None:
    """This shows that the previous test can fail."""
    cluster = Cluster("abc", pre_vote=False)
    cluster.elect("a")
    cluster.isolate("c")
    cluster.pass_time(3000, step_ms=50)
    term = cluster["a"].term
    cluster.heal()

    cluster.pass_time(2000)

    assert cluster[cluster.leader].term > term


def test_a_leader_learns_of_a_later_term_from_a_node_that_refuses_its_appends() -> None:
    """§5.1: a node in a later term must reply with it, or it could neither follow nor lead."""
    cluster = Cluster("abc")
    cluster.elect("a")
    term = cluster["a"].term
    ahead = cluster["c"]
    cluster.isolate("c")
    time_out(ahead)
    for voter in "ab":
        ahead.step(voter, VoteReply(ahead.term + 1, True, pre=True))
    cluster.run()
    assert ahead.term > term
    cluster.heal()

    cluster.pass_time(1500)

    assert len({raft.term for raft in cluster.rafts.values()}) == 1
    assert len(cluster.leaders) == 1


def test_leader_disconnect_triggers_early_pre_vote() -> None:
    """A dead process is noticed at once, but a broken connection alone doesn't depose the leader."""
    raft = replica(term=3)
    raft.step("b", append(3))
    settle(raft)
    now = 0.0

    raft.on_peer_disconnected("b")
    assert raft.deadline_ms <= now + 50
    time_out(raft)

    assert (raft.role, raft.term) == ("pre-candidate", 3)


def test_non_leader_disconnect_does_not_change_election_timer() -> None:
    """Only the leader's connection tells whether the leader lives."""
    raft = replica(term=3)
    raft.step("b", append(3))
    before = raft.deadline_ms

    raft.on_peer_disconnected("c")

    assert raft.deadline_ms == before


def test_without_pre_vote_leader_disconnect_triggers_no_early_election() -> None:
    """A lost connection alone must never start an election."""
    raft = replica(term=3, pre_vote=False)
    raft.step("b", append(3))
    before = raft.deadline_ms

    raft.on_peer_disconnected("b")

    assert raft.deadline_ms == before


def test_follower_grants_pre_votes_immediately_after_leader_disconnect() -> None:
    """All who have lost the leader can agree within milliseconds, because none of them hears one any more."""
    raft = replica(term=3)
    raft.step("b", append(3))
    settle(raft)

    raft.on_peer_disconnected("b")

    assert told(raft, "c", request_vote(4, pre=True)) == [("c", VoteReply(4, True, pre=True))]


def test_crashed_leader_is_replaced_within_a_heartbeat_of_disconnect() -> None:
    """The followers don't wait for the election timeout."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.crash("a")
    for name in "bc":
        cluster[name].on_peer_disconnected("a")

    cluster.pass_time(60, step_ms=1)

    assert cluster.leader in "bc"


def test_one_broken_connection_does_not_depose_leader() -> None:
    """Followers that still hear the leader refuse their pre-votes."""
    cluster = Cluster("abc")
    cluster.elect("a")
    term = cluster["a"].term
    cluster["b"].on_peer_disconnected("a")
    cluster["a"].on_peer_disconnected("b")

    cluster.pass_time(1000)

    assert (cluster.leaders, cluster["a"].term) == (["a"], term)


def test_partial_partition_with_connected_majority_has_stable_leader() -> None:
    """Full omission faults: 1, 2, 3 linked, 4 only to 2, 5 only to 3: one stable leader, and no new terms."""
    links = {("a", "b"), ("a", "c"), ("b", "c"), ("d", "b"), ("e", "c")}
    for seed in range(5):
        cluster = Cluster("abcde", seed=seed)
        cluster.pass_time(1000)
        for one in "abcde":
            for other in "abcde":
                if one < other and (one, other) not in links and (other, one) not in links:
                    cluster.cut(one, other)
        cluster.pass_time(3000, step_ms=20)
        leading, term = cluster.leader, cluster[cluster.leader].term

        cluster.pass_time(3000, step_ms=20)

        assert (cluster.leader, cluster[leading].term) == (leading, term), f"seed {seed}"
        assert cluster["a"].log.committed == cluster[leading].log.committed


@pytest.mark.parametrize("seed", [*range(4), *long(*range(4, 20))])
def test_connected_majority_elects_leader_despite_one_way_partitions(seed: int) -> None:
    """PreVote and CheckQuorum together: a leader that can't send or can't receive must not block the others."""
    cluster = Cluster("abcde", seed=seed)
    cluster.pass_time(800, step_ms=20)
    good = set(cluster.random.sample("abcde", 3))
    for one in "abcde":
        for other in "abcde":
            if one != other and not {one, other} <= good and cluster.random.random() < 0.5:
                cluster.cut(one, other, one_way=True)

    cluster.pass_time(6000, step_ms=20)
    new = cluster.put(b"x") if cluster.leaders else None
    cluster.pass_time(500, step_ms=20)

    assert new is not None, f"seed {seed}: nobody leads"
    assert cluster[cluster.leader].log.committed >= new.index, f"seed {seed}"


def test_leader_grants_pre_votes_after_check_quorum_step_down() -> None:
    """CheckQuorum: a leader's refusal of pre-votes ends when it steps down."""
    raft = leader()
    raft.tick(raft.deadline_ms + 500)
    settle(raft)

    sent = told(raft, "b", request_vote(raft.term + 1, pre=True))

    assert sent == [("b", VoteReply(raft.term + 1, True, pre=True))]
    assert not only(sent, AppendReply)
