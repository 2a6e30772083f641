"""Mutants of leases, follower reads and bounded-staleness reads (thesis §6.4)."""

from typing import Any

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus import leader_lease as lease
from aegis_replication._core.consensus import voting
from aegis_replication._core.consensus.contact import Contact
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


def _held_since_heard(state: ReplicaState) -> float:
    lease_ms = state.configurations.current.lease_ms
    return state.heard_ms + lease_ms if lease_ms else NEVER


def _renew_at_answer(confirm_reads: Any, contact: Contact) -> None:
    waiting = len(contact.lease._rounds)
    confirm_reads(contact)
    if len(contact.lease._rounds) < waiting:
        contact.lease._since_ms = contact._state.now_ms


def _release_all(release_leased: Any, engine: ReplicationEngine, effects: Effects, now_ms: float) -> None:
    release_leased(engine, effects, NEVER)


def _count_half(confirm_reads: Any, contact: Contact) -> None:
    """Renew the lease on any node's reply, without waiting for a quorum."""
    confirm_reads(contact)
    for round_ in contact.rounds.values():
        contact.lease.on_answered(round_)


def _keep_responders(before_output: Any, leader: Leader) -> Any:
    """Keep asking the same followers after a heartbeat, although they may have failed."""
    responders = leader.contact.responders
    transition = before_output(leader)
    leader.contact.responders = responders or leader.contact.responders
    return transition


# --- followers ------------------------------------------------------------------------------------------------------


def _serve_own_state(follower: Follower, ticket: int) -> None:
    follower.state.output.reads.append((ticket, follower.state.log.committed))


def _answer_at_once(leader: Leader, source: NodeId, message: ReadIndex) -> None:
    state = leader.state
    state.reply(source, ReadIndexReply(state.term, message.number, state.log.committed))


def _serve_all_asked(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    """Let any reply serve all pending reads, including those requested after the leader sent it."""
    if source == follower.state.leader:
        for number in list(follower.asked):
            on_reply(follower, source, ReadIndexReply(message.term, number, message.index))


def _serve_before_applied(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    on_reply(follower, source, ReadIndexReply(message.term, message.number, 0))


# --- age ------------------------------------------------------------------------------------------------------------


def _prove_at_answer(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    is_asked = message.number in follower.asked
    on_reply(follower, source, message)
    if is_asked:
        follower.state.freshness.prove(follower.state.now_ms, message.index)


def _proof_is_enough(until_ms: Any, freshness: Freshness, age_ms: float, applied: LogIndex) -> float:
    return float("inf") if until_ms(freshness, age_ms, applied) > NEVER else NEVER


def _proof_needs_no_entry(until_ms: Any, freshness: Freshness, age_ms: float, applied: LogIndex) -> float:
    result: float = until_ms(freshness, age_ms, 2**62)
    return result


# --- levels ---------------------------------------------------------------------------------------------------------


def _forget_own_log(may_show: Any, freshness: Freshness, applied: EntryId) -> bool:
    freshness._started_at = 0
    return bool(may_show(freshness, applied))


def _forget_leaders_commit(on_leader: Any, freshness: Freshness, term: int, committed: int) -> None:
    on_leader(freshness, term, 0)


def _show_any_state(freshness: Freshness, applied: EntryId) -> bool:
    return True


READS = (
    Mutant(
        "one_shows_any_state",
        "a replica that has just started answers reads of level one from its last snapshot",
        (instead(Freshness, "may_show", _show_any_state),),
    ),
    Mutant(
        "one_goes_back_at_restart",
        "a restarted replica answers reads of level one before it has applied what it may have shown before",
        (around(Freshness, "may_show", _forget_own_log),),
    ),
    Mutant(
        "newcomer_answers_early",
        "a new replica answers reads of level one before it has applied what its first leader had committed",
        (around(Freshness, "on_leader", _forget_leaders_commit),),
    ),
    Mutant(
        "vote_at_once_after_restart",
        "a voter that has just started votes at once, although it may have heard a leader that has a lease",
        (instead(voting, "votes_held_until_ms", _held_since_heard),),
    ),
    Mutant(
        "votes_not_held",
        "voters don't hold back their votes while a leader may have a lease",
        (instead(voting, "holds_votes", lambda state: False),),
    ),
    Mutant(
        "lease_from_answer",
        "a lease runs from when a majority's answer came, not from when its question was sent",
        (around(Contact, "confirm_reads", _renew_at_answer),),
    ),
    Mutant(
        "lease_of_any_answer",
        "one voter's answer renews the lease",
        (around(Contact, "confirm_reads", _count_half),),
    ),
    Mutant(
        "reads_ask_failed_follower",
        "rounds for reads keep going to a follower that has stopped answering",
        (around(Leader, "before_output", _keep_responders),),
    ),
    Mutant(
        "lease_kept_after_handover",
        "a leader that told another to take over goes on using its lease",
        (instead(LeaderLease, "give_up", lambda lease: None),),
    ),
    Mutant(
        "lease_without_margin",
        "a lease counts on clocks that run equally fast",
        (Patch(lease, "SAFE_PART", lambda original: 1.0),),
    ),
    Mutant(
        "lease_not_checked_again",
        "reads by lease are answered however long the node stood still meanwhile",
        (around(ReplicationEngine, "release_leased", _release_all),),
    ),
    Mutant(
        "follower_reads_its_own_state",
        "a follower answers linearizable reads without asking the leader",
        (instead(Follower, "read", _serve_own_state),),
    ),
    Mutant(
        "read_index_without_round",
        "a leader tells followers its commit index without asking whether it still leads",
        (instead(Leader.handlers, ReadIndex, _answer_at_once),),
    ),
    Mutant(
        "answer_serves_later_reads",
        "a leader's answer to a follower also serves what was asked after it was made",
        (around(Follower.handlers, ReadIndexReply, _serve_all_asked),),
    ),
    Mutant(
        "follower_does_not_wait",
        "a follower answers before it has applied the entry that the leader named",
        (around(Follower.handlers, ReadIndexReply, _serve_before_applied),),
    ),
    Mutant(
        "age_from_answer",
        "how old a state may be is counted from the leader's answer, not from the question",
        (around(Follower.handlers, ReadIndexReply, _prove_at_answer),),
    ),
    Mutant(
        "age_not_looked_at",
        "a replica that was ever told an index answers reads of any bound",
        (around(Freshness, "until_ms", _proof_is_enough),),
    ),
    Mutant(
        "proof_not_applied",
        "a state counts as young before the entry that proves it is applied",
        (around(Freshness, "until_ms", _proof_needs_no_entry),),
    ),
)
