"""Mutants of leases, follower reads and bounded-staleness reads (thesis §6.4)."""

from typing import Any

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus import leader_lease as lease
from aegis_replication._core.consensus import voting
from aegis_replication._core.consensus.contact import HeartbeatRounds
from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.consensus.freshness import Freshness
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.leader_lease import NEVER, LeaderLease
from aegis_replication._core.consensus.messages import ReadIndex, ReadIndexReply
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.engine.engine import ReplicationEngine
from aegis_replication._core.replica.effects import Effects
from aegis_replication.log import EntryId
from aegis_replication.simulation.mutants.mutant import Mutant, Patch, around, instead

# --- leases ---------------------------------------------------------------------------------------------------------


def _skip_vote_hold_after_restart(state: ReplicaState) -> float:
    lease_ms = state.configurations.current.lease_ms
    return state.heard_ms + lease_ms if lease_ms else NEVER


def _start_lease_at_reply_time(confirm_reads: Any, contact: HeartbeatRounds) -> None:
    waiting = len(contact.lease._rounds)
    confirm_reads(contact)
    if len(contact.lease._rounds) < waiting:
        contact.lease._start_ms = contact._state.now_ms


def _skip_lease_recheck(release_leased: Any, engine: ReplicationEngine, effects: Effects, now_ms: float) -> None:
    release_leased(engine, effects, NEVER)


def _renew_lease_without_quorum(confirm_reads: Any, contact: HeartbeatRounds) -> None:
    """Renew the lease on any node's reply, without waiting for a quorum."""
    confirm_reads(contact)
    for round_ in contact.rounds.values():
        contact.lease.on_answered(round_)


def _keep_asking_failed_followers(before_output: Any, leader: Leader) -> Any:
    """Keep asking the same followers after a heartbeat, although they may have failed."""
    responders = leader.heartbeat_rounds.responders
    transition = before_output(leader)
    leader.heartbeat_rounds.responders = responders or leader.heartbeat_rounds.responders
    return transition


# --- followers ------------------------------------------------------------------------------------------------------


def _read_without_asking_leader(follower: Follower, ticket: int) -> None:
    follower.state.output.reads.append((ticket, follower.state.log.committed))


def _read_index_without_round(leader: Leader, source: NodeId, message: ReadIndex) -> None:
    state = leader.state
    state.reply(source, ReadIndexReply(state.term, message.number, state.log.committed))


def _serve_later_reads_too(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    """Let any reply serve all pending reads, including those requested after the leader sent it."""
    if source == follower.state.leader:
        for number in list(follower.asked):
            on_reply(follower, source, ReadIndexReply(message.term, number, message.index))


def _serve_before_applied(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    on_reply(follower, source, ReadIndexReply(message.term, message.number, 0))


# --- age ------------------------------------------------------------------------------------------------------------


def _count_age_from_reply_time(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    is_asked = message.number in follower.asked
    on_reply(follower, source, message)
    if is_asked:
        follower.state.freshness.add_proof(follower.state.now_ms, message.index)


def _ignore_staleness_bound(until_ms: Any, freshness: Freshness, age_ms: float, applied: LogIndex) -> float:
    return float("inf") if until_ms(freshness, age_ms, applied) > NEVER else NEVER


def _count_fresh_before_applied(until_ms: Any, freshness: Freshness, age_ms: float, applied: LogIndex) -> float:
    result: float = until_ms(freshness, age_ms, 2**62)
    return result


# --- levels ---------------------------------------------------------------------------------------------------------


def _serve_older_after_restart(may_show: Any, freshness: Freshness, applied: EntryId) -> bool:
    freshness._last_index_at_start = 0
    return bool(may_show(freshness, applied))


def _serve_before_leader_commit(on_leader: Any, freshness: Freshness, term: int, committed: int) -> None:
    on_leader(freshness, term, 0)


def _serve_any_stale_state(freshness: Freshness, applied: EntryId) -> bool:
    return True


READ_MUTANTS = (
    Mutant(
        "one_shows_any_state",
        "a replica that has just started answers reads of level one from its last snapshot",
        (instead(Freshness, "may_serve_stale", _serve_any_stale_state),),
    ),
    Mutant(
        "one_goes_back_at_restart",
        "a restarted replica answers reads of level one before it has applied what it may have shown before",
        (around(Freshness, "may_serve_stale", _serve_older_after_restart),),
    ),
    Mutant(
        "newcomer_answers_early",
        "a new replica answers reads of level one before it has applied what its first leader had committed",
        (around(Freshness, "on_leader", _serve_before_leader_commit),),
    ),
    Mutant(
        "vote_at_once_after_restart",
        "a voter that has just started votes at once, although it may have heard a leader that has a lease",
        (instead(voting, "votes_withheld_until_ms", _skip_vote_hold_after_restart),),
    ),
    Mutant(
        "votes_not_held",
        "voters don't hold back their votes while a leader may have a lease",
        (instead(voting, "withholds_votes", lambda state: False),),
    ),
    Mutant(
        "lease_from_answer",
        "a lease runs from when a majority's answer came, not from when its question was sent",
        (around(HeartbeatRounds, "confirm_reads", _start_lease_at_reply_time),),
    ),
    Mutant(
        "lease_of_any_answer",
        "one voter's answer renews the lease",
        (around(HeartbeatRounds, "confirm_reads", _renew_lease_without_quorum),),
    ),
    Mutant(
        "reads_ask_failed_follower",
        "rounds for reads keep going to a follower that has stopped answering",
        (around(Leader, "before_output", _keep_asking_failed_followers),),
    ),
    Mutant(
        "lease_kept_after_handover",
        "a leader that told another to take over goes on using its lease",
        (instead(LeaderLease, "give_up", lambda lease: None),),
    ),
    Mutant(
        "lease_without_margin",
        "a lease counts on clocks that run equally fast",
        (Patch(lease, "SAFE_LEASE_FRACTION", lambda original: 1.0),),
    ),
    Mutant(
        "lease_not_checked_again",
        "reads by lease are answered however long the node stood still meanwhile",
        (around(ReplicationEngine, "release_leased", _skip_lease_recheck),),
    ),
    Mutant(
        "follower_reads_its_own_state",
        "a follower answers linearizable reads without asking the leader",
        (instead(Follower, "read", _read_without_asking_leader),),
    ),
    Mutant(
        "read_index_without_round",
        "a leader tells followers its commit index without asking whether it still leads",
        (instead(Leader.handlers, ReadIndex, _read_index_without_round),),
    ),
    Mutant(
        "answer_serves_later_reads",
        "a leader's answer to a follower also serves what was asked after it was made",
        (around(Follower.handlers, ReadIndexReply, _serve_later_reads_too),),
    ),
    Mutant(
        "follower_does_not_wait",
        "a follower answers before it has applied the entry that the leader named",
        (around(Follower.handlers, ReadIndexReply, _serve_before_applied),),
    ),
    Mutant(
        "age_from_answer",
        "how old a state may be is counted from the leader's answer, not from the question",
        (around(Follower.handlers, ReadIndexReply, _count_age_from_reply_time),),
    ),
    Mutant(
        "age_not_looked_at",
        "a replica that was ever told an index answers reads of any bound",
        (around(Freshness, "until_ms", _ignore_staleness_bound),),
    ),
    Mutant(
        "proof_not_applied",
        "a state counts as young before the entry that proves it is applied",
        (around(Freshness, "until_ms", _count_fresh_before_applied),),
    ),
)
