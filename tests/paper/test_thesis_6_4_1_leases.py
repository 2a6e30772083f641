"""Thesis §6.4.1, §3.10 and §4.2.3: read leases on the leader, and the voters' promise not to vote."""

import pytest

from aegis_replication._core.consensus.freshness import Freshness
from aegis_replication._core.consensus.leader_lease import SAFE_LEASE_FRACTION
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, RequestVote, VoteReply
from aegis_replication.errors import ChangePending
from aegis_replication.log import Entry
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    CONFIGURATION,
    CheckedRaft,
    append,
    configuration_of,
    entry,
    only,
    replica,
    request_vote,
    settle,
    time_out,
    told,
)

LEASE_MS = 150


def leased_log(voters: str = "abc", outgoing: str = "") -> list[Entry]:
    """Return a log whose first entry enables leases."""
    payload = configuration_of(voters, outgoing=outgoing, lease_ms=LEASE_MS).encode()
    return [entry(1, 1, payload, kind=CONFIGURATION, count=0)]


def leading(voters: str = "abc", outgoing: str = "") -> CheckedRaft:
    """Return a leader that was elected after the startup vote delay. Its no-op isn't committed."""
    raft = replica(voters="".join(sorted({*voters, *outgoing})), entries=leased_log(voters, outgoing))
    while raft.role == "follower":
        time_out(raft)
    for is_pre in (True, False):
        for peer in sorted(raft.configuration.members - {raft.node}):
            if raft.role == ("pre-candidate" if is_pre else "candidate"):
                raft.step(peer, VoteReply(raft.term + is_pre, True, pre=is_pre))
        settle(raft)
    assert raft.is_leader, raft.role
    return raft


def leasing(voters: str = "abc", outgoing: str = "") -> CheckedRaft:
    """Return a leader whose no-op is committed, and whose heartbeat, just sent, is unanswered."""
    raft = leading(voters, outgoing)
    for peer in sorted(raft.configuration.members - {raft.node}):
        raft.step(peer, AppendReply(raft.term, 0, raft.log.last_index))
    settle(raft)
    beat(raft)
    return raft


def beat(raft: CheckedRaft) -> int:
    """Send a heartbeat and return its round."""
    raft.tick(raft.deadline_ms)
    return max(message.round for message in only(settle(raft), AppendEntries))


def is_leased(raft: CheckedRaft) -> bool:
    """Return whether a read would now be served under the lease."""
    ticket = raft.read()
    output = raft.take_output()
    return [each for each, _, _ in output.leased_reads] == [ticket]


def now_ms(raft: CheckedRaft) -> float:
    return raft._state.now_ms


# --- the leader -----------------------------------------------------------------------------------------------------


def test_leader_gains_lease_when_majority_acknowledges_heartbeat() -> None:
    raft = leasing()
    before = is_leased(raft)

    raft.step("b", AppendReply(raft.term, beat(raft), raft.log.last_index))

    assert not before
    assert is_leased(raft)


def test_lease_read_uses_current_commit_index() -> None:
    raft = leasing()
    raft.step("b", AppendReply(raft.term, beat(raft), raft.log.last_index))

    ticket = raft.read()
    output = raft.take_output()

    assert output.leased_reads == [(ticket, raft.log.committed, raft.lease_until_ms)]
    assert output.reads == []


def test_lease_starts_when_heartbeat_was_sent() -> None:
    """The reply may be late, and a voter's promise starts at the heartbeat. (Leases once started at the reply.)"""
    raft = leasing()
    round_, sent_ms = beat(raft), now_ms(raft)
    raft.tick(sent_ms + 40)

    raft.step("b", AppendReply(raft.term, round_, raft.log.last_index))

    assert raft.lease_until_ms == pytest.approx(sent_ms + LEASE_MS * SAFE_LEASE_FRACTION)


def test_lease_duration_allows_for_clock_drift() -> None:
    slow, fast = 0.9, 1.1

    assert LEASE_MS * SAFE_LEASE_FRACTION / slow <= LEASE_MS / fast


def test_lease_expires_without_renewal() -> None:
    raft = leasing()
    round_ = beat(raft)
    raft.step("b", AppendReply(raft.term, round_, raft.log.last_index))
    until_ms = raft.lease_until_ms

    raft.tick(until_ms)

    assert not is_leased(raft)


def test_reply_to_earlier_round_does_not_extend_lease() -> None:
    raft = leasing()
    first, first_ms = beat(raft), now_ms(raft)
    raft.read_by_round()
    settle(raft)

    raft.step("b", AppendReply(raft.term, first, raft.log.last_index))

    assert raft.lease_until_ms == pytest.approx(first_ms + LEASE_MS * SAFE_LEASE_FRACTION)


def test_leader_has_no_lease_before_commit_in_current_term() -> None:
    """§8: it doesn't know yet what is committed."""
    raft = leading()
    raft.tick(raft.deadline_ms)
    settle(raft)

    raft.step("b", AppendReply(raft.term, 0))

    assert not is_leased(raft)


def test_lease_counts_only_voters_with_durable_lease_setting() -> None:
    """Any other voter may restart, forget its leader, and vote at once."""
    raft = leasing()
    raft.set_lease(0)
    settle(raft)
    for peer in "bc":
        raft.step(peer, AppendReply(raft.term, 0, raft.log.last_index))
    switched = raft.set_lease(LEASE_MS)
    assert switched is not None
    settle(raft)

    raft.step("b", AppendReply(raft.term, beat(raft), switched.index - 1))
    before = is_leased(raft)
    raft.step("b", AppendReply(raft.term, raft.current_role.heartbeat_rounds.round, switched.index))  # type: ignore[attr-defined]
    raft.step("b", AppendReply(raft.term, beat(raft), switched.index))

    assert not before
    assert is_leased(raft)


def test_lease_in_joint_configuration_needs_both_majorities() -> None:
    """Thesis §4.3: each majority alone can elect a leader."""
    raft = leasing("abc", outgoing="ade")
    round_ = beat(raft)
    last = raft.log.last_index

    raft.step("b", AppendReply(raft.term, round_, last))
    one_half = is_leased(raft)
    raft.step("d", AppendReply(raft.term, round_, last))

    assert not one_half
    assert is_leased(raft)


def test_configuration_change_suspends_lease_until_next_round() -> None:
    raft = leasing()
    earlier = beat(raft)
    raft.step("b", AppendReply(raft.term, earlier, raft.log.last_index))
    assert is_leased(raft)

    raft.set_lease(LEASE_MS + 1)
    settle(raft)
    raft.step("b", AppendReply(raft.term, earlier, raft.log.last_index))

    assert not is_leased(raft)
    raft.step("b", AppendReply(raft.term, beat(raft), raft.log.last_index))
    assert is_leased(raft)


def test_leadership_transfer_disables_lease_for_rest_of_term() -> None:
    """Thesis §3.10, §6.4.1: the target is elected without delay. (A failed transfer once kept the lease.)"""
    raft = leasing()
    for peer in "bc":
        raft.step(peer, AppendReply(raft.term, beat(raft), raft.log.last_index))
    assert is_leased(raft)

    raft.transfer("b")
    settle(raft)
    at_once = is_leased(raft)
    for _ in range(20):  # longer than a hand-over may take
        answered = beat(raft)
        for peer in "bc":
            raft.step(peer, AppendReply(raft.term, answered, raft.log.last_index))

    assert not at_once
    assert raft.is_leader
    assert not is_leased(raft)


def test_read_without_lease_falls_back_to_heartbeat_round() -> None:
    raft = leasing()
    raft.step("b", AppendReply(raft.term, beat(raft), raft.log.last_index))

    ticket = raft.read_by_round()
    sent = only(settle(raft), AppendEntries)

    assert {message.round for message in sent} == {raft.current_role.heartbeat_rounds.round}  # type: ignore[attr-defined]
    raft.step("c", AppendReply(raft.term, sent[0].round, raft.log.last_index))
    assert raft.take_output().reads == [(ticket, raft.log.committed)]


def test_only_one_lease_setting_change_is_pending_at_a_time() -> None:
    raft = leasing()
    raft.set_lease(0)

    with pytest.raises(ChangePending, match="one membership change at a time"):
        raft.set_lease(LEASE_MS)


def test_unchanged_lease_setting_appends_nothing() -> None:
    raft = leasing()
    last = raft.log.last

    assert raft.set_lease(LEASE_MS) is None
    assert raft.log.last == last


# --- the voters -----------------------------------------------------------------------------------------------------


def test_restarted_voter_withholds_votes_for_lease_period() -> None:
    """A leader's lease may rely on a promise from before the restart. (Such a voter once voted at once.)"""
    raft = replica(entries=leased_log(), election_timeout=(150, 300))

    raft.tick(299.0)
    early = told(raft, "b", request_vote(2))
    raft.tick(300.0)
    later = only(told(raft, "b", request_vote(2)), VoteReply)

    assert early == []
    assert [(reply.term, reply.granted) for reply in later] == [(2, True)]


def test_restarted_voter_withholds_votes_if_disabling_leases_is_uncommitted() -> None:
    """The entry that disables leases may be truncated, and another leader's lease may then rely on this voter."""
    off = entry(1, 2, configuration_of("abc").encode(), kind=CONFIGURATION, count=0)
    raft = replica(entries=[*leased_log(), off], election_timeout=(150, 300))
    raft.tick(299.0)

    assert told(raft, "b", request_vote(2, last=(1, 2))) == []


def test_restarted_voter_refuses_pre_votes_for_lease_period() -> None:
    raft = replica(entries=leased_log(), election_timeout=(150, 300))
    raft.tick(299.0)

    replies = only(told(raft, "b", request_vote(2, pre=True)), VoteReply)

    assert [reply.granted for reply in replies] == [False]


def test_restarted_voter_does_not_campaign_during_lease_period() -> None:
    raft = replica(entries=leased_log(), election_timeout=(150, 300))

    while raft.deadline_ms < 300.0:
        raft.tick(raft.deadline_ms)

    assert raft.role == "follower"
    assert only(settle(raft), RequestVote) == []


def test_forced_vote_request_is_granted_during_lease_period() -> None:
    """Thesis §3.10: the leader has given up its lease."""
    raft = replica(entries=leased_log())

    replies = only(told(raft, "b", request_vote(2, force=True)), VoteReply)

    assert [reply.granted for reply in replies] == [True]


def test_restarted_voter_votes_immediately_when_leases_are_off() -> None:
    raft = replica()

    replies = only(told(raft, "b", request_vote(2)), VoteReply)

    assert [reply.granted for reply in replies] == [True]


def test_voter_honors_groups_lease_period_over_its_own_timeouts() -> None:
    """This voter has a shorter election timeout, and check_quorum is off."""
    raft = replica(
        entries=leased_log(), election_timeout=(20, 40), heartbeat_interval=5, check_quorum=False, pre_vote=False
    )
    raft.tick(100.0)
    raft.step("c", append(1, (1, 1)))

    raft.tick(100.0 + LEASE_MS - 1)
    early = only(told(raft, "b", request_vote(2)), VoteReply)
    role = raft.role
    raft.tick(100.0 + LEASE_MS)
    later = only(told(raft, "b", request_vote(2)), VoteReply)

    assert not any(reply.granted for reply in early)
    assert role == "follower"
    assert [reply.granted for reply in later] == [True]


def test_voter_keeps_lease_promise_after_term_increase() -> None:
    """A lease depends on time, not on terms: a candidate that never won may have raised the term."""
    raft = replica(entries=leased_log())
    raft.tick(1000.0)
    raft.step("c", append(1, (1, 1)))
    raft.step("c", AppendReply(5, 0))
    assert raft.term == 5

    replies = only(told(raft, "b", request_vote(5)), VoteReply)

    assert [reply.granted for reply in replies] == [False]


def test_voter_keeps_lease_promise_after_leader_disconnects() -> None:
    raft = replica(entries=leased_log())
    raft.tick(1000.0)
    raft.step("c", append(1, (1, 1)))

    raft.on_peer_disconnected("c")

    assert raft.deadline_ms >= 1000.0 + LEASE_MS
    assert only(told(raft, "b", request_vote(2)), VoteReply) == []


# --- both together --------------------------------------------------------------------------------------------------


def test_no_new_leader_is_elected_before_partitioned_leaders_lease_expires() -> None:
    cluster = Cluster("abc", heartbeat_interval=50)
    cluster.elect("a")
    cluster["a"].set_lease(LEASE_MS)
    cluster.run()
    cluster.pass_time(200)
    assert cluster["a"].lease_until_ms > cluster.now_ms

    cluster.isolate("a")

    for _ in range(200):
        cluster.pass_time(5, step_ms=5)
        if cluster.leaders not in ([], ["a"]):
            break
    assert cluster.leaders not in ([], ["a"])
    assert cluster["a"].lease_until_ms <= cluster.now_ms


# --- bounded staleness ------------------------------------------------------------------------------------------------


def test_freshness_proof_takes_effect_once_its_entry_is_applied() -> None:
    freshness = Freshness(0)
    freshness.add_proof(1000.0, 7)

    before = freshness.until_ms(100, 6)
    after = freshness.until_ms(100, 7)

    assert before == float("-inf")
    assert after == pytest.approx(1000.0 + 90.0), "a tenth less: this clock may be slow"


def test_weaker_freshness_proof_is_ignored() -> None:
    freshness = Freshness(0)
    freshness.add_proof(1000.0, 7)
    freshness.add_proof(900.0, 9)
    freshness.add_proof(1100.0, 5)

    assert freshness.until_ms(0, 6) == float("-inf"), "entry 7 is what was asked for at 1000"
    assert freshness.until_ms(0, 7) == 1100.0


def test_restarted_only_member_waits_for_its_lease_promise() -> None:
    raft = replica(voters="a", entries=leased_log("a"))

    raft.tick(LEASE_MS - 1.0)
    settle(raft)
    assert raft.term == 1
    time_out(raft)
    settle(raft)

    assert raft.is_leader
