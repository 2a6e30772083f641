"""Mutants of Raft's rules (Raft Figure 2, §5.2 to §5.4, §7; thesis §6.4)."""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus import candidate, quorum, replica_state, voting
from aegis_replication._core.consensus.contact import HeartbeatRounds
from aegis_replication._core.consensus.durability import PersistentState
from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, InstallSnapshot, Message
from aegis_replication._core.consensus.output import Output
from aegis_replication._core.consensus.progress import Progress
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.consensus.transition import FOLLOWER, Transition
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import ChunkStored
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.restoring import load_snapshot
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication.log import Entry, EntryId, ReplicatedLog, SnapshotMeta
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead

# --- votes and promises ---------------------------------------------------------------------------------------------


def _vote_without_persisting(state: PersistentState, candidate: NodeId) -> None:
    state.voted_for = candidate


def _reply_before_flush(state: PersistentState, target: NodeId, message: Message) -> None:
    if target == state.node:
        state._held_messages.append((state._write_number + 1, target, message))
    else:
        state.output.messages.append((target, message))


def _acknowledge_unflushed(follower: Follower, leader: NodeId) -> None:
    follower.state.reply(leader, AppendReply(follower.state.term, follower.round, follower.verified))


def _acknowledge_unverified(follower: Follower, leader: NodeId) -> None:
    state = follower.state
    state.reply(leader, AppendReply(state.term, follower.round, state.log.durable))


def _forget_vote(change_role: Any, raft: Raft, transition: Transition | None, **options: Any) -> None:
    change_role(raft, transition, **options)
    if transition is not None and transition.role == FOLLOWER:
        raft._state.voted_for = None


def _half_wins(voters: Collection[NodeId], outgoing: Collection[NodeId], votes: Mapping[NodeId, bool]) -> bool | None:
    granted = sum(votes.get(voter, False) for voter in voters)
    refused = sum(not votes.get(voter, True) for voter in voters)
    if granted * 2 >= len(voters):
        return True
    return False if refused * 2 > len(voters) else None


# --- the log --------------------------------------------------------------------------------------------------------


def _commit_old_term_by_count(leader: Leader) -> None:
    configuration = leader.state.configurations.current
    matches = leader.replication.matches
    leader.state.log.commit_to(quorum.jointly_committed(configuration.voters, configuration.outgoing, matches))


def _adopt_and_cut(adopt: Any, log: ReplicatedLog, previous: EntryId, entries: tuple[Entry, ...]) -> LogIndex:
    """Truncate the log after the appended entries even without a conflict, so a delayed append removes too much."""
    last: LogIndex = adopt(log, previous, entries)
    if entries and log.first <= last < log.last_index:
        log._truncate(last + 1)
    return last


def _match_leaders_last_index(on_append_reply: Any, leader: Leader, source: NodeId, message: AppendReply) -> Any:
    if message.matched:
        message = msgspec.structs.replace(message, matched=leader.state.log.last_index)
    return on_append_reply(leader, source, message)


def _never_doubt(refuse: Any, leader: Leader, source: NodeId, progress: Progress, message: AppendReply) -> None:
    progress.match_round = message.round
    refuse(leader, source, progress, message)


def _half_commits(voters: Collection[NodeId], matches: Mapping[NodeId, LogIndex]) -> LogIndex:
    held = sorted([matches.get(voter, 0) for voter in voters], reverse=True)
    return held[(len(held) - 1) // 2]


def _accept_non_member_acks(step: Any, raft: Raft, source: NodeId, message: Message) -> None:
    role = raft.current_role
    is_stranger = source not in raft.configuration.members
    if is_stranger and isinstance(role, Leader) and isinstance(message, AppendReply) and message.term == raft.term:
        role.replication.matches[source] = message.matched
        role._commit()
    else:
        step(raft, source, message)


def _accept_old_term_acks(step: Any, raft: Raft, source: NodeId, message: Message) -> None:
    """Accept the match index, but not the heartbeat round, of an acknowledgement from an earlier term."""
    if raft.is_leader and isinstance(message, AppendReply) and message.term < raft.term:
        message = msgspec.structs.replace(message, term=raft.term, round=0)
    step(raft, source, message)


def _count_non_members_in_quorum(voters: Collection[NodeId], matches: Mapping[NodeId, LogIndex]) -> LogIndex:
    return sorted(matches.values(), reverse=True)[len(voters) // 2]


def _commit_unverified(on_append_entries: Any, follower: Follower, source: NodeId, message: AppendEntries) -> Any:
    result = on_append_entries(follower, source, message)
    log = follower.state.log
    if follower.state.leader == source and log.matches(message.previous):
        log.commit_to(message.commit)
    return result


def _mark_replaced_entries_durable(truncate: Any, log: ReplicatedLog, first: LogIndex) -> None:
    marks = [write[1] for write in log._in_flight]
    truncate(log, first)
    for write, mark in zip(log._in_flight, marks, strict=True):
        write[1] = mark


def _count_own_unflushed_entry(propose: Any, leader: Leader, *arguments: Any, **options: Any) -> Entry:
    entry: Entry = propose(leader, *arguments, **options)
    leader.replication.matches[leader.state.node] = entry.index
    leader._commit()
    return entry


# --- applying and reading -------------------------------------------------------------------------------------------


def _apply_unflushed(take_output: Any, raft: Raft) -> Output:
    log = raft.log
    durable, log.durable = log.durable, max(log.durable, log.committed)
    output: Output = take_output(raft)
    log.durable = durable
    return output


def _apply_uncommitted(take_output: Any, raft: Raft) -> Output:
    output: Output = take_output(raft)
    log, state = raft.log, raft._state
    if raft.is_leader and log.durable > state.applied_to:
        output.committed += log.slice(state.applied_to + 1, log.durable + 1)
        state.applied_to = log.durable
    return output


def _read_before_no_op_commits(before_output: Any, leader: Leader) -> None:
    first_own, leader.heartbeat_rounds.first_own = leader.first_own, 0
    before_output(leader)
    leader.heartbeat_rounds.first_own = first_own


def _read_without_quorum_round(contact: HeartbeatRounds, ticket: int, *, by_lease: bool = True) -> None:
    state = contact._state
    if state.log.committed >= contact.first_own:
        state.output.reads.append((ticket, state.log.committed))
    else:
        contact.reads.add(ticket)


def _report_unknown_as_dropped(give_up: Any, replica: Replica, effects: Any) -> None:
    """Report commands that are in the log as dropped instead of unknown."""
    first = len(effects.replies)
    give_up(replica, effects)
    for position in range(first, len(effects.replies)):
        connection, packet = effects.replies[position]
        if packet[13] == wire.UNKNOWN:
            effects.replies[position] = (connection, packet[:13] + bytes([wire.DROPPED]) + packet[14:])


# --- snapshots ------------------------------------------------------------------------------------------------------


def _accept_stale_snapshot(follower: Follower, source: NodeId, message: InstallSnapshot) -> None:
    if follower._follow(source):
        follower.state.output.received_chunks.append((source, message))


def _restore_stale_snapshot(on_chunk_stored: Any, flow: SnapshotFlow, event: ChunkStored, effects: Effects) -> None:
    commands, newest = flow._commands, flow.snapshots.newest  # older snapshot files are already deleted
    is_there = newest is None or event.meta is None or newest.index < event.meta.index
    if event.complete and event.meta is not None and event.meta.index < commands.applied and is_there:
        for _ in load_snapshot(flow._machine, event.pieces, event.meta):
            pass
        commands.applied = event.meta.index
    on_chunk_stored(flow, event, effects)


def _keep_conflicting_log(on_snapshot_installed: Any, raft: Raft, source: NodeId, meta: SnapshotMeta) -> bool:
    log = raft.log
    held = log.term_at(meta.index)
    if held is not None and held != meta.term and meta.index > raft.applied_to:
        meta = msgspec.structs.replace(meta, term=held)
    result: bool = on_snapshot_installed(raft, source, meta)
    return result


CONSENSUS_MUTANTS = (
    Mutant(
        "vote_not_persisted",
        "a vote is not written down",
        (instead(PersistentState, "vote_for", _vote_without_persisting),),
    ),
    Mutant(
        "vote_before_flush",
        "votes and terms are told before they are flushed",
        (instead(PersistentState, "reply", _reply_before_flush),),
    ),
    Mutant(
        "ack_before_flush",
        "a follower acknowledges entries that it has not flushed",
        (instead(Follower, "_acknowledge", _acknowledge_unflushed),),
    ),
    Mutant(
        "ack_more_than_asked",
        "a follower acknowledges all it holds, not only what this leader has shown to match",
        (instead(Follower, "_acknowledge", _acknowledge_unverified),),
    ),
    Mutant("vote_forgotten", "a node that steps down forgets its vote", (around(Raft, "_change_role", _forget_vote),)),
    Mutant("half_wins", "half of the votes win an election", (instead(candidate, "election_outcome", _half_wins),)),
    Mutant(
        "stale_log_wins",
        "a voter doesn't ask whether the candidate's log is up to date",
        (instead(voting, "would_vote", lambda state, last: True),),
    ),
    Mutant(
        "old_term_committed",
        "a leader commits an earlier term's entry by counting its copies",
        (instead(Leader, "_commit", _commit_old_term_by_count),),
    ),
    Mutant(
        "cut_without_conflict",
        "an append cuts off everything after its entries, in conflict or not",
        (around(ReplicatedLog, "adopt", _adopt_and_cut),),
    ),
    Mutant(
        "match_is_own_last",
        "any acknowledgement counts up to the leader's own last entry",
        (around(Leader.handlers, AppendReply, _match_leaders_last_index),),
    ),
    Mutant(
        "lost_acknowledgement_believed",
        "a leader believes an acknowledgement whatever the follower says later",
        (around(Leader, "_on_refusal", _never_doubt),),
    ),
    Mutant("half_commits", "half of an even cluster commits", (instead(quorum, "committed", _half_commits),)),
    Mutant(
        "strangers_count",
        "acknowledgements of nodes that are no members count",
        (around(Raft, "step", _accept_non_member_acks), instead(quorum, "committed", _count_non_members_in_quorum)),
    ),
    Mutant(
        "late_acks_count",
        "a leader counts acknowledgements of an earlier term",
        (around(Raft, "step", _accept_old_term_acks),),
    ),
    Mutant(
        "commit_not_bounded",
        "a follower commits as far as the leader says, beyond what it has verified",
        (around(Follower.handlers, AppendEntries, _commit_unverified),),
    ),
    Mutant(
        "old_write_marks_new_bytes",
        "the end of an earlier write makes entries count as flushed that have replaced its own",
        (around(ReplicatedLog, "_truncate", _mark_replaced_entries_durable),),
    ),
    Mutant(
        "reply_before_flush",
        "a leader counts its own copy before it is flushed",
        (around(Leader, "propose", _count_own_unflushed_entry),),
    ),
    Mutant(
        "apply_before_flush",
        "a replica applies what its own disk doesn't hold",
        (around(Raft, "take_output", _apply_unflushed),),
    ),
    Mutant(
        "reply_before_commit",
        "a leader applies and answers what only its own disk holds",
        (around(Raft, "take_output", _apply_uncommitted),),
    ),
    Mutant(
        "read_before_no_op",
        "a new leader serves reads before an entry of its term is committed",
        (around(Leader, "before_output", _read_before_no_op_commits),),
    ),
    Mutant(
        "read_without_round",
        "a leader serves reads without asking whether it still leads",
        (instead(HeartbeatRounds, "read", _read_without_quorum_round),),
    ),
    Mutant(
        "unknown_called_dropped",
        "a deposed leader says that commands in its log had no effect",
        (around(Replica, "_fail_pending", _report_unknown_as_dropped),),
    ),
    Mutant(
        "stale_snapshot_installed",
        "a snapshot older than the state replaces it",
        (
            instead(Follower.handlers, InstallSnapshot, _accept_stale_snapshot),
            around(SnapshotFlow, "on_chunk_stored", _restore_stale_snapshot),
        ),
    ),
    Mutant(
        "conflicting_log_kept",
        "a log that contradicts an installed snapshot is kept after it",
        (around(Raft, "on_snapshot_installed", _keep_conflicting_log),),
    ),
    Mutant(
        "election_outruns_disk",
        "the election timeout ignores how long a vote takes to flush",
        (instead(replica_state, "_ELECTION_STRETCH_MAX", 1.0),),
    ),
)
