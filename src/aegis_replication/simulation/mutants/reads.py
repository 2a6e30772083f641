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
from aegis_replication._core.groups.groups import Groups
from aegis_replication._core.replica.effects import Effects
from aegis_replication.log import EntryId
from aegis_replication.simulation.mutants.mutant import MutantGroup, instead

bugs = MutantGroup()


# --- leases ---------------------------------------------------------------------------------------------------------


@bugs.instead(voting, "votes_withheld_until_ms")
def vote_at_once_after_restart(state: ReplicaState) -> float:
    """A voter that has just started votes at once, although it may have heard a leader that has a lease."""
    lease_ms = state.configurations.current.lease_ms
    return state.heard_ms + lease_ms if lease_ms else NEVER


bugs.add(
    "votes_not_held",
    "voters don't hold back their votes while a leader may have a lease",
    instead(voting, "withholds_votes", lambda state: False),
)


@bugs.around(HeartbeatRounds, "confirm_reads")
def lease_from_answer(confirm_reads: Any, contact: HeartbeatRounds) -> None:
    """A lease runs from when a majority's answer came, not from when its question was sent."""
    waiting = len(contact.lease._rounds)
    confirm_reads(contact)
    if len(contact.lease._rounds) < waiting:
        contact.lease._start_ms = contact._state.now_ms


@bugs.around(Groups, "release_leased")
def lease_not_checked_again(release_leased: Any, groups: Groups, effects: Effects, now_ms: float) -> None:
    """Reads by lease are answered however long the node stood still meanwhile."""
    release_leased(groups, effects, NEVER)


@bugs.around(HeartbeatRounds, "confirm_reads")
def lease_of_any_answer(confirm_reads: Any, contact: HeartbeatRounds) -> None:
    """One voter's answer renews the lease."""
    confirm_reads(contact)
    for round_ in contact.rounds.values():
        contact.lease.on_answered(round_)


@bugs.around(Leader, "before_output")
def reads_ask_failed_follower(before_output: Any, leader: Leader) -> Any:
    """Rounds for reads keep going to a follower that has stopped answering."""
    responders = leader.heartbeat_rounds.responders
    transition = before_output(leader)
    leader.heartbeat_rounds.responders = responders or leader.heartbeat_rounds.responders
    return transition


bugs.add(
    "lease_kept_after_handover",
    "a leader that told another to take over goes on using its lease",
    instead(LeaderLease, "give_up", lambda lease: None),
)
bugs.add(
    "lease_without_margin", "a lease counts on clocks that run equally fast", instead(lease, "SAFE_LEASE_FRACTION", 1.0)
)

# --- followers ------------------------------------------------------------------------------------------------------


@bugs.instead(Follower, "read")
def follower_reads_its_own_state(follower: Follower, ticket: int) -> None:
    """A follower answers linearizable reads without asking the leader."""
    follower.state.output.reads.append((ticket, follower.state.log.committed))


@bugs.instead(Leader.handlers, ReadIndex)
def read_index_without_round(leader: Leader, source: NodeId, message: ReadIndex) -> None:
    """A leader tells followers its commit index without asking whether it still leads."""
    state = leader.state
    state.reply(source, ReadIndexReply(state.term, message.number, state.log.committed))


@bugs.around(Follower.handlers, ReadIndexReply)
def answer_serves_later_reads(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    """A leader's answer to a follower also serves what was asked after it was made."""
    if source == follower.state.leader:
        for number in list(follower.asked):
            on_reply(follower, source, ReadIndexReply(message.term, number, message.index))


@bugs.around(Follower.handlers, ReadIndexReply)
def follower_does_not_wait(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    """A follower answers before it has applied the entry that the leader named."""
    on_reply(follower, source, ReadIndexReply(message.term, message.number, 0))


# --- age ------------------------------------------------------------------------------------------------------------


@bugs.around(Follower.handlers, ReadIndexReply)
def age_from_answer(on_reply: Any, follower: Follower, source: NodeId, message: ReadIndexReply) -> None:
    """How old a state may be is counted from the leader's answer, not from the question."""
    is_asked = message.number in follower.asked
    on_reply(follower, source, message)
    if is_asked:
        follower.state.freshness.add_proof(follower.state.now_ms, message.index)


@bugs.around(Freshness, "until_ms")
def age_not_looked_at(until_ms: Any, freshness: Freshness, age_ms: float, applied: LogIndex) -> float:
    """A replica that was ever told an index answers reads of any bound."""
    return float("inf") if until_ms(freshness, age_ms, applied) > NEVER else NEVER


@bugs.around(Freshness, "until_ms")
def proof_not_applied(until_ms: Any, freshness: Freshness, age_ms: float, applied: LogIndex) -> Any:
    """A state counts as young before the entry that proves it is applied."""
    return until_ms(freshness, age_ms, 2**62)


# --- levels ---------------------------------------------------------------------------------------------------------


@bugs.around(Freshness, "may_serve_stale")
def one_goes_back_at_restart(may_show: Any, freshness: Freshness, applied: EntryId) -> bool:
    """A restarted replica answers reads of level one before it has applied what it may have shown before."""
    freshness._last_index_at_start = 0
    return bool(may_show(freshness, applied))


@bugs.around(Freshness, "on_leader")
def newcomer_answers_early(on_leader: Any, freshness: Freshness, term: int, committed: int) -> None:
    """A new replica answers reads of level one before it has applied what its first leader had committed."""
    on_leader(freshness, term, 0)


@bugs.instead(Freshness, "may_serve_stale")
def one_shows_any_state(freshness: Freshness, applied: EntryId) -> bool:
    """A replica that has just started answers reads of level one from its last snapshot."""
    return True
