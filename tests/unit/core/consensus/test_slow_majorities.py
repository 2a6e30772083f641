"""Tests of elections and resignations while a majority's disks are slow."""

import pytest

from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.messages import AppendReply, VoteReply
from aegis_replication._core.consensus.slow_peers import REMEMBERED_MS, SlowPeers
from tests.support.raft_replicas import (
    COMMANDS,
    append,
    campaign,
    only,
    replica,
    replicating,
    request_vote,
    settle,
    time_out,
    told,
)


def pass_time(raft, duration_ms):
    """Run the replica's timers, while its disk finishes nothing."""
    until_ms = internal.state(raft).now_ms + duration_ms
    while raft.deadline_ms < until_ms:
        time_out(raft)
    raft.tick(until_ms)


def resignation_ms(flush_ms, raft=None):
    """Return when a leader with a hung disk resigns, and that leader. Its followers' flushes take `flush_ms`."""
    raft = raft or replicating()
    began_ms, index = internal.state(raft).now_ms, raft.propose(COMMANDS, b"x", count=1).index
    while raft.is_leader:
        raft.take_output()
        time_out(raft)
        elapsed_ms = internal.state(raft).now_ms - began_ms
        for peer, needed_ms in flush_ms.items():
            raft.step(peer, AppendReply(raft.term, 0, index - (elapsed_ms < needed_ms)))
    return elapsed_ms, raft


@pytest.mark.parametrize(
    ("flush_ms", "expected_ms"),
    [({"b": 0, "c": 0}, 1200), ({"b": 0}, 1200), ({"b": 0, "c": 1500}, 4500), ({"b": 3000, "c": 3000}, 7200)],
    ids=["quick", "one absent", "one slow", "very slow"],
)
@pytest.mark.promise("Slow disks give slow writes")
def test_leader_waits_longer_for_its_disk_if_a_successor_would_need_a_slow_one(flush_ms, expected_ms):
    assert resignation_ms(flush_ms)[0] == pytest.approx(expected_ms, abs=150)


@pytest.mark.parametrize(("prompt_writes", "expected_ms"), [(0, 7200), (3, 1200)])
def test_few_prompt_acknowledgements_end_the_wait_for_a_follower_that_was_slow(prompt_writes, expected_ms):
    raft = replicating()
    state = internal.state(raft)
    state.slow_peers.record("c", 3000, state.now_ms)
    for _ in range(prompt_writes + 1):
        time_out(raft)
        index = raft.propose(COMMANDS, b"x", count=1).index if prompt_writes else raft.log.last_index
        settle(raft)
        for peer in "bc":
            told(raft, peer, AppendReply(raft.term, 0, index))

    assert resignation_ms({"b": 0, "c": 0}, raft)[0] == pytest.approx(expected_ms, abs=150)


@pytest.mark.parametrize(("timeout_ms", "is_slow"), [(300, True), (3000, False)])
def test_slowness_of_an_election_is_relative_to_the_election_timeout(timeout_ms, is_slow):
    raft = replica(election_timeout_max=timeout_ms)
    state = internal.state(raft)

    state.slow_peers.record("b", 3000, state.now_ms)

    assert internal.is_election_slow(raft, "b") == is_slow


def test_election_counts_as_slow_for_a_slow_candidate_until_its_delay_is_forgotten():
    _, raft = resignation_ms({"b": 0, "c": 1500})
    assert [internal.is_election_slow(raft, node) for node in "bc"] == [False, True]

    pass_time(raft, REMEMBERED_MS)

    assert not internal.is_election_slow(raft, "c")


def test_leader_stays_if_followers_with_equal_disks_have_once_needed_two_flushes():
    raft, flush_ms = replicating(), 1500
    state, term = internal.state(raft), raft.term
    for peer in "bc":
        state.slow_peers.record(peer, 2 * flush_ms + 100, state.now_ms)
    until_ms, earlier = state.now_ms + 2 * REMEMBERED_MS, None

    while state.now_ms < until_ms and raft.is_leader:
        matched, flushed_ms = raft.log.last_index, state.now_ms + flush_ms
        raft.propose(COMMANDS, b"x", count=1)
        write = raft.take_output().write
        while state.now_ms < flushed_ms:
            time_out(raft)
            for peer in "bc":
                raft.step(peer, AppendReply(term, 0, matched + (state.now_ms >= flushed_ms)))
        if earlier:  # each own write waits for the running flush and for its own
            raft.on_persisted(earlier.number)
        earlier = write

    assert (raft.is_leader, raft.term) == (True, term)


def test_long_delay_shrinks_to_that_of_a_peer_which_stays_slow():
    peers = SlowPeers()
    peers.record("b", 6400, now_ms=0)

    for now_ms in range(0, 60_000, 500):
        peers.record("b", 500, now_ms)

    assert peers.delay_ms("b", 60_000) == 500


def test_short_delay_does_not_prolong_the_wait_for_a_hung_disk_after_a_long_one():
    raft = replicating()
    state = internal.state(raft)
    state.slow_peers.record("c", 6400, state.now_ms - REMEMBERED_MS)
    state.slow_peers.record("c", 300, state.now_ms - 1000)

    assert resignation_ms({"b": 0, "c": 0}, raft)[0] == pytest.approx(1200, abs=150)


def test_late_votes_elect_a_candidate_that_has_timed_out():
    raft = campaign(replica(voters="abcde"))
    term = raft.term
    pass_time(raft, 3000)

    for _ in range(2):
        told(raft, "b", VoteReply(term, True))
    assert raft.role == "pre-candidate"
    told(raft, "c", VoteReply(term, True))

    assert (raft.role, raft.term) == ("leader", term)


def test_late_votes_do_not_elect_a_former_leader_again_in_its_term():
    raft = replicating()
    pass_time(raft, 3000)

    for peer in "bc":
        told(raft, peer, VoteReply(raft.term, True))

    assert raft.role == "pre-candidate"


def slow_voter():
    """Return a follower that has needed a second to flush its vote in term 5."""
    raft = replica()
    raft.step("b", request_vote(5))
    write = raft.take_output().write
    pass_time(raft, 1000)
    raft.step("c", request_vote(6, pre=True))
    raft.on_persisted(write.number)
    assert (raft.role, settle(raft)) == ("follower", [("b", VoteReply(5, True))])
    return raft


def test_voter_with_a_slow_disk_supports_no_new_election_until_the_others_have_had_their_time():
    raft = slow_voter()

    pass_time(raft, 2000)
    assert (raft.role, told(raft, "c", request_vote(6, pre=True))) == ("follower", [])
    pass_time(raft, 400)

    assert only(told(raft, "c", request_vote(6, pre=True)), VoteReply) == [VoteReply(6, True, pre=True)]


def test_voter_with_a_slow_disk_replaces_a_silent_winner_without_delay():
    raft = slow_voter()
    told(raft, "b", append(5))

    pass_time(raft, raft.config.election_timeout_max_ms)

    assert raft.role == "pre-candidate"


def test_groups_share_a_saturated_link_by_the_lengths_of_their_queues():
    peers = SlowPeers()
    peers.share_bandwidth(2, bytes_per_ms=90, waiting_bytes=1000, now_ms=0)

    assert peers.share_bandwidth(3, bytes_per_ms=10, waiting_bytes=3000, now_ms=1000) == 75
    assert peers.share_bandwidth(3, bytes_per_ms=10, waiting_bytes=3000, now_ms=5000) == 10


def test_sole_voter_with_a_learner_keeps_leading_on_a_stalled_disk():
    raft = replica(voters="a", learners="b")
    while not raft.is_leader:
        time_out(raft)
        settle(raft)
    raft.propose(COMMANDS, b"x", count=1)
    raft.take_output()
    term = raft.term

    pass_time(raft, 10_000)

    assert (raft.is_leader, raft.term) == (True, term)
