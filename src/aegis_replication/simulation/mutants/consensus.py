"""Mutants of Raft's rules (Raft Figure 2, §5.2 to §5.4, §7; thesis §6.4)."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus import candidate, quorum, replica_state, voting
from aegis_replication._core.consensus.candidate import PreCandidate
from aegis_replication._core.consensus.contact import HeartbeatRounds
from aegis_replication._core.consensus.durability import PersistentState
from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, InstallSnapshot, Message
from aegis_replication._core.consensus.output import Output
from aegis_replication._core.consensus.progress import Progress
from aegis_replication._core.consensus.quorum import Ballot
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.consensus.transition import FOLLOWER, Transition
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import ChunkStored
from aegis_replication._core.replica.replica import Replica
from aegis_replication._core.replica.restoring import load_snapshot
from aegis_replication._core.replica.snapshot_flow import SnapshotFlow
from aegis_replication.log import Entry, EntryId, Kind, ReplicatedLog, SnapshotMeta
from aegis_replication.simulation.mutants.mutant import MutantGroup, around, instead, replaced

bugs = MutantGroup()


# --- votes and promises ---------------------------------------------------------------------------------------------


@bugs.instead(PersistentState, "vote_for")
def vote_not_persisted(state: PersistentState, candidate: NodeId) -> None:
    """A vote is not written down."""
    state.voted_for = candidate


@bugs.instead(PersistentState, "reply")
def vote_before_flush(state: PersistentState, target: NodeId, message: Message) -> None:
    """Votes and terms are told before they are flushed."""
    if target == state.node:
        state._held_messages.append((state._write_number + 1, target, message))
    else:
        state.output.messages.append((target, message))


@bugs.instead(Follower, "_acknowledge")
def ack_before_flush(follower: Follower, leader: NodeId) -> None:
    """A follower acknowledges entries that it has not flushed."""
    follower.state.reply(leader, AppendReply(follower.state.term, follower.round, follower.verified))


@bugs.instead(Follower, "_acknowledge")
def ack_more_than_asked(follower: Follower, leader: NodeId) -> None:
    """A follower acknowledges all it holds, not only what this leader has shown to match."""
    state = follower.state
    state.reply(leader, AppendReply(state.term, follower.round, state.log.durable))


@bugs.around(Raft, "_change_role")
def vote_forgotten(change_role: Any, raft: Raft, transition: Transition | None, **options: Any) -> None:
    """A node that steps down forgets its vote."""
    change_role(raft, transition, **options)
    if transition is not None and transition.role == FOLLOWER:
        raft._state.voted_for = None


@bugs.instead(candidate, "election_outcome")
def half_wins(voters: Collection[NodeId], outgoing: Collection[NodeId], votes: Mapping[NodeId, int]) -> bool | None:
    """Half of the votes win an election."""
    granted = sum(bool(votes.get(voter)) for voter in voters)
    refused = sum(not votes.get(voter, True) for voter in voters)
    if granted * 2 >= len(voters):
        return True
    return False if refused * 2 > len(voters) else None


bugs.add(
    "stale_log_wins",
    "a voter doesn't ask whether the candidate's log is up to date",
    instead(voting, "would_vote", lambda state, last: True),
)
bugs.add(
    "election_outruns_disk",
    "the election timeout ignores how long a vote takes to flush",
    instead(replica_state, "ELECTION_STRETCH_MAX", 1.0),
    instead(voting, "awaits_election", lambda state: False),
    instead(PreCandidate, "_count_late_vote", lambda role, voter, ballot: None),
)


@bugs.around(PreCandidate, "_count_late_vote")
def late_votes_elect_twice(count: Any, role: PreCandidate, voter: NodeId, ballot: Ballot) -> Any:
    """Late votes count although the candidacy has ended, so a node can lead a term twice."""
    role._ballots = role._ballots or {}
    return count(role, voter, ballot)


# --- the log --------------------------------------------------------------------------------------------------------


@bugs.instead(Leader, "_commit")
def old_term_committed(leader: Leader) -> None:
    """A leader commits an earlier term's entry by counting its copies."""
    configuration = leader.state.configurations.current
    matches = leader.replication.matches
    leader.state.log.commit_to(quorum.jointly_committed(configuration.voters, configuration.outgoing, matches))


@bugs.around(ReplicatedLog, "adopt")
def cut_without_conflict(adopt: Any, log: ReplicatedLog, previous: EntryId, entries: tuple[Entry, ...]) -> LogIndex:
    """An append cuts off everything after its entries, in conflict or not."""
    # Truncate the log after the appended entries even without a conflict, so a delayed append removes too much.
    last: LogIndex = adopt(log, previous, entries)
    if entries and log.first <= last < log.last_index:
        log._truncate(last + 1)
    return last


@bugs.around(Leader.handlers, AppendReply)
def match_is_own_last(on_append_reply: Any, leader: Leader, source: NodeId, message: AppendReply) -> Any:
    """Any acknowledgement counts up to the leader's own last entry."""
    if message.matched:
        message = msgspec.structs.replace(message, matched=leader.state.log.last_index)
    return on_append_reply(leader, source, message)


@bugs.around(Leader, "_on_refusal")
def lost_acknowledgement_believed(
    refuse: Any, leader: Leader, source: NodeId, progress: Progress, message: AppendReply
) -> None:
    """A leader believes an acknowledgement whatever the follower says later."""
    progress.match_round = message.round
    refuse(leader, source, progress, message)


@bugs.instead(quorum, "committed")
def half_commits(voters: Collection[NodeId], matches: Mapping[NodeId, LogIndex]) -> LogIndex:
    """Half of an even cluster commits."""
    held = sorted([matches.get(voter, 0) for voter in voters], reverse=True)
    return held[(len(held) - 1) // 2]


def _count_non_members_in_quorum(voters: Collection[NodeId], matches: Mapping[NodeId, LogIndex]) -> LogIndex:
    return sorted(matches.values(), reverse=True)[len(voters) // 2]


@bugs.around(Raft, "step", also=instead(quorum, "committed", _count_non_members_in_quorum))
def strangers_count(step: Any, raft: Raft, source: NodeId, message: Message) -> None:
    """Acknowledgements of nodes that are no members count."""
    role = raft.current_role
    is_stranger = source not in raft.configuration.members
    if is_stranger and isinstance(role, Leader) and isinstance(message, AppendReply) and message.term == raft.term:
        role.replication.matches[source] = message.matched
        role._commit()
    else:
        step(raft, source, message)


@bugs.around(Raft, "step")
def late_acks_count(step: Any, raft: Raft, source: NodeId, message: Message) -> None:
    """A leader counts acknowledgements of an earlier term."""
    # Accept the match index, but not the heartbeat round, of an acknowledgement from an earlier term.
    if raft.is_leader and isinstance(message, AppendReply) and message.term < raft.term:
        message = msgspec.structs.replace(message, term=raft.term, round=0)
    step(raft, source, message)


@bugs.around(Follower.handlers, AppendEntries)
def commit_not_bounded(on_append_entries: Any, follower: Follower, source: NodeId, message: AppendEntries) -> Any:
    """A follower commits as far as the leader says, beyond what it has verified."""
    result = on_append_entries(follower, source, message)
    log = follower.state.log
    if follower.state.leader == source and log.matches(message.previous):
        log.commit_to(message.commit)
    return result


@bugs.around(ReplicatedLog, "_truncate")
def old_write_marks_new_bytes(truncate: Any, log: ReplicatedLog, first: LogIndex) -> None:
    """The end of an earlier write makes entries count as flushed that have replaced its own."""
    marks = [write[1] for write in log._in_flight]
    truncate(log, first)
    for write, mark in zip(log._in_flight, marks, strict=True):
        write[1] = mark


@bugs.around(Leader, "propose")
def reply_before_flush(propose: Any, leader: Leader, *arguments: Any, **options: Any) -> Entry:
    """A leader counts its own copy before it is flushed."""
    entry: Entry = propose(leader, *arguments, **options)
    leader.replication.matches[leader.state.node] = entry.index
    leader._commit()
    return entry


# --- applying and reading -------------------------------------------------------------------------------------------


@bugs.around(Raft, "take_output")
def apply_before_flush(take_output: Any, raft: Raft) -> Any:
    """A replica applies what its own disk doesn't hold."""
    with replaced(raft.log, "durable", max(raft.log.durable, raft.log.committed)):
        return take_output(raft)


@bugs.around(Raft, "take_output")
def reply_before_commit(take_output: Any, raft: Raft) -> Output:
    """A leader applies and answers what only its own disk holds."""
    output: Output = take_output(raft)
    log, state = raft.log, raft._state
    if raft.is_leader and log.durable > state.applied_to:
        output.committed += log.slice(state.applied_to + 1, log.durable + 1)
        state.applied_to = log.durable
    return output


@bugs.around(Leader, "before_output")
def read_before_no_op(before_output: Any, leader: Leader) -> None:
    """A new leader serves reads before an entry of its term is committed."""
    first_own, leader.heartbeat_rounds.first_own = leader.first_own, 0
    before_output(leader)
    leader.heartbeat_rounds.first_own = first_own


@bugs.around(replica_state.ReplicaState, "reserve_space", scenario="full-disks")
def no_op_needs_room(reserve_space: Any, state: replica_state.ReplicaState, entries: Sequence[Entry]) -> Any:
    """A follower without disk space refuses no-ops, so a new leader serves no reads."""
    return state.free_bytes != 0 and reserve_space(state, entries)


@bugs.around(replica_state.ReplicaState, "reserve_space", scenario="full-disks")
def commands_use_reserve(reserve_space: Any, state: replica_state.ReplicaState, entries: Sequence[Entry]) -> Any:
    """Commands that arrive with a no-op use up the disk space that is reserved for votes."""
    return any(entry.kind == Kind.NO_OP for entry in entries) or reserve_space(state, entries)


bugs.add(
    "no_op_refused_with_command",
    "a follower without disk space refuses a no-op that a command follows",
    instead(Follower, "_up_to_next_no_op", lambda follower, entries: ()),
    scenario="full-disks",
)


@bugs.instead(HeartbeatRounds, "read")
def read_without_round(contact: HeartbeatRounds, ticket: int, *, by_lease: bool = True) -> None:
    """A leader serves reads without asking whether it still leads."""
    state = contact._state
    if state.log.committed >= contact.first_own:
        state.output.reads.append((ticket, state.log.committed))
    else:
        contact.reads.add(ticket)


@bugs.around(Replica, "_fail_pending")
def unknown_called_dropped(give_up: Any, replica: Replica, effects: Any) -> None:
    """A deposed leader says that commands in its log had no effect."""
    first = len(effects.replies)
    give_up(replica, effects)
    for position in range(first, len(effects.replies)):
        connection, packet = effects.replies[position]
        if packet[13] == wire.UNKNOWN:
            effects.replies[position] = (connection, packet[:13] + bytes([wire.DROPPED]) + packet[14:])


# --- snapshots ------------------------------------------------------------------------------------------------------


def _restore_stale_snapshot(on_chunk_stored: Any, flow: SnapshotFlow, event: ChunkStored, effects: Effects) -> None:
    commands, newest = flow._commands, flow.snapshots.newest  # older snapshot files are already deleted
    is_there = newest is None or event.meta is None or newest.index < event.meta.index
    if event.complete and event.meta is not None and event.meta.index < commands.applied and is_there:
        for _ in load_snapshot(flow._parts, event.pieces, event.meta):
            pass
        commands.applied = event.meta.index
    on_chunk_stored(flow, event, effects)


@bugs.instead(Follower.handlers, InstallSnapshot, also=around(SnapshotFlow, "on_chunk_stored", _restore_stale_snapshot))
def stale_snapshot_installed(follower: Follower, source: NodeId, message: InstallSnapshot) -> None:
    """A snapshot older than the state replaces it."""
    if follower._follow(source):
        follower.state.output.received_chunks.append((source, message))


@bugs.around(Raft, "on_snapshot_installed")
def conflicting_log_kept(on_snapshot_installed: Any, raft: Raft, source: NodeId, meta: SnapshotMeta) -> Any:
    """A log that contradicts an installed snapshot is kept after it."""
    log = raft.log
    held = log.term_at(meta.index)
    if held is not None and held != meta.term and meta.index > raft.applied_to:
        meta = msgspec.structs.replace(meta, term=held)
    return on_snapshot_installed(raft, source, meta)
