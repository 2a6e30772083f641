"""Votes: whether a replica may stand for election, and how it answers candidates. The same in every role.

(Raft §5.2, §5.4.1, §6; thesis §6.4.1 and §9.6.)
"""

from typing import Final

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus.leader_lease import NEVER
from aegis_replication._core.consensus.messages import RequestVote, VoteReply
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication.log import EntryId

LAST_RESORT: Final = 10
"""After how many maximum election timeouts without a leader a node of priority 0 stands for election, too."""


def may_lead(state: ReplicaState) -> bool:
    """Whether this node may stand for election.

    Not if its disk is damaged: it votes by what that held, and couldn't send it. Nor if its machine applies nothing
    more: it could answer nobody. And not with priority 0, unless nobody else can lead: it may hold the longest log.

    A node that the newest configuration leaves out may stand until it has applied that: it may be the only one that
    holds the entry, and nobody could be elected without it. It doesn't count itself then (thesis §4.2.2).
    """
    is_able = (state.config.priority > 0 or _is_last_resort(state)) and not (state.is_damaged or state.is_halted)
    is_voter = state.configurations.may_vote(state.node, state.known_committed.index)
    return is_able and is_voter and state.log.last >= state.known_committed and _may_elect(state, state.log.last_index)


def _is_last_resort(state: ReplicaState) -> bool:
    """Whether this node is the only voter, as after `aegis cluster recover`, or nobody else has led for long."""
    configuration = state.configuration
    if configuration.voters == (state.node,) and not configuration.is_joint:
        return True
    silent_ms = state.now_ms - max(state.heard_ms, state.started_ms)
    return silent_ms >= LAST_RESORT * state.config.election_timeout_max_ms


def _may_elect(state: ReplicaState, last_index: LogIndex) -> bool:
    """Whether this node may help to elect one whose log ends at `last_index`. With a new directory it asks first."""
    own = state.peer_infos.get(state.node)
    is_known = own is not None and state.configurations.knows(state.node, own.incarnation)
    return state.bootstrap_guard is None or state.bootstrap_guard.may_elect(last_index, state.now_ms, is_known=is_known)


def would_vote(state: ReplicaState, last: EntryId) -> bool:
    """Whether a log that ends in `last` is at least as up-to-date as this one. Terms count before length (§5.4.1)."""
    return last >= max(state.log.last, state.known_committed) and _may_elect(state, last.index)


def answer_pre_vote(state: ReplicaState, source: NodeId, message: RequestVote, *, is_leader_fresh: bool) -> None:
    """Tell `source` whether it would get this node's vote in the term it names. Binds nobody (thesis §9.6).

    A refusal carries this node's own term, so that a candidate behind it catches up instead of asking for ever.
    """
    granted = (
        (message.force or not (is_leader_fresh or holds_votes(state)))
        and would_vote(state, message.last)
        and (message.term > state.term or (message.term == state.term and state.voted_for in (None, source)))
    )
    state.reply(source, VoteReply(message.term if granted else state.term, granted, pre=True))


def answer_vote(state: ReplicaState, source: NodeId, message: RequestVote) -> bool:
    """Vote for `source` in this term if nobody else has this node's vote and its log will do (Figure 2).

    The same candidate gets the same vote again: its first answer may have been lost. Returns whether it got it.
    """
    granted = state.voted_for in (None, source) and would_vote(state, message.last)
    if holds_votes(state) and not message.force:
        granted = False
    if granted:
        state.vote_for(source)
    state.reply(source, VoteReply(state.term, granted))
    return granted


# --- votes held back for a leader's lease ---------------------------------------------------------------------------


def votes_held_until_ms(state: ReplicaState) -> float:
    """Return until when this node withholds votes for a lease, except in a leadership transfer (thesis §6.4.1).

    By any configuration held: the newest may have died with its leader, which this disk doesn't know yet. A node that
    has just started doesn't know whom it heard before, so it waits as long as that may matter.
    """
    lease_ms = max([each.lease_ms for each in state.configurations.held])
    if not lease_ms:
        return NEVER
    return max(state.heard_ms + lease_ms, state.started_ms + max(lease_ms, state.config.election_timeout_max_ms))


def holds_votes(state: ReplicaState) -> bool:
    """Whether this node holds back its votes now."""
    return state.now_ms < votes_held_until_ms(state)


def draw_held_deadline(state: ReplicaState) -> float:
    """When to stand for election after votes were held: soon, and not all voters at once."""
    return votes_held_until_ms(state) + state.config.heartbeat_interval_ms * state.random.random()
