"""Mutants of membership changes and leadership transfer (Raft §6; thesis §3.10, §4)."""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from aegis_replication._base.ids import LogIndex, NodeId
from aegis_replication._core.consensus import leader as leading
from aegis_replication._core.consensus import membership as changing
from aegis_replication._core.consensus import quorum, voting
from aegis_replication._core.consensus.bootstrap import Bootstrap
from aegis_replication._core.consensus.changes import MemberChange
from aegis_replication._core.consensus.configuration import Configuration, ConfigurationStack
from aegis_replication._core.consensus.durability import PersistentState
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.leadership_transfer import LeadershipTransfer
from aegis_replication._core.consensus.membership import Membership
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.consensus.progress import Progress
from aegis_replication._core.consensus.replica_state import ReplicaState
from aegis_replication._core.consensus.transition import Transition
from aegis_replication._core.engine.engine import ReplicationEngine
from aegis_replication._core.replica.commands import Commands
from aegis_replication.log import HardState, ReplicatedLog
from aegis_replication.simulation.mutants.mutant import Mutant, around, instead

# --- when a change may begin ----------------------------------------------------------------------------------------


def _change_before_own_term_commit(change_refusal: Any, membership: Membership) -> str:
    first_own, membership._first_own = membership._first_own, 0
    why_not: str = change_refusal(membership)
    membership._first_own = first_own
    return why_not


def _change_at_any_time(membership: Membership) -> str:
    return "no own entry is committed" if membership._state.log.committed < membership._first_own else ""


def _decide_anything(decide: Any, membership: Membership, change: MemberChange, **options: Any) -> Any:
    state = membership._state
    return None if state.configuration.is_joint else decide(membership, change, **options)


def _leave_at_once(next_step: Any, membership: Membership) -> Configuration | None:
    state = membership._state
    if not state.configuration.is_joint or state.log.committed < membership._first_own:
        return next_step(membership)  # type: ignore[no-any-return]
    committed, state.log.committed = state.log.committed, state.log.last_index
    try:
        wanted: Configuration | None = next_step(membership)
    finally:
        state.log.committed = committed
    return wanted


def _append_and_step(append: Any, leader: Leader, configuration: Configuration) -> Any:
    entry = append(leader, configuration)
    leader._is_membership_step_due = True
    return entry


# --- who counts -----------------------------------------------------------------------------------------------------


def _count_learners(commit: Any, leader: Leader) -> None:
    """Count the acknowledgements of learners toward the voters' majority."""
    configuration = leader.state.configurations.current
    held = sorted([leader.replication.matches.get(node, 0) for node in configuration.members], reverse=True)
    index = held[len(configuration.voters) // 2]
    if index > leader.state.log.committed and leader.state.log.term_at(index) == leader.state.term:
        leader._is_membership_step_due = True
        leader.state.log.commit_to(index)


def _commit_without_old_voters(
    voters: Collection[NodeId], outgoing: Collection[NodeId], matches: Mapping[NodeId, LogIndex]
) -> LogIndex:
    return quorum.committed(voters, matches)


def _count_removed_leader(commit: Any, leader: Leader) -> None:
    """Count a leader that isn't a voter toward the majority."""
    state = leader.state
    configuration = state.configurations.current
    if configuration.is_voter(state.node) or configuration.is_joint:
        commit(leader)
        return
    voters = (*configuration.voters, state.node)
    held = sorted([leader.replication.matches.get(voter, 0) for voter in voters], reverse=True)
    index = held[len(configuration.voters) // 2]
    if index > state.log.committed and state.log.term_at(index) == state.term:
        leader._is_membership_step_due = True
        state.log.commit_to(index)


def _treat_learner_as_caught_up(check_catching_up: Any, progress: Progress, *arguments: Any) -> None:
    check_catching_up(progress, *arguments)
    progress.has_caught_up = True


def _keep_truncated_configuration(stack: ConfigurationStack, log: ReplicatedLog) -> bool:
    return False


def _keep_leading_after_removal(take_step: Any, leader: Leader) -> Transition | None:
    if leader.membership.is_leader_removed:
        return None
    transition: Transition | None = take_step(leader)
    return transition


# --- disks made anew ------------------------------------------------------------------------------------------------


def _accept_any_incarnation(stack: ConfigurationStack, node: NodeId, peer_info: PeerInfo) -> None:
    return None


# --- data of another cluster ----------------------------------------------------------------------------------------


def _accept_any_cluster_id(peer_refusal: Any, engine: ReplicationEngine, node: NodeId, peer_info: PeerInfo) -> Any:
    return peer_refusal(engine, node, msgspec.structs.replace(peer_info, origin=0))


def _forget_cluster_id_on_start(
    begin: Any, state: PersistentState, node: Any, group: Any, now_ms: float, hard_state: HardState, log: Any
) -> None:
    begin(state, node, group, now_ms, msgspec.structs.replace(hard_state, origin=0), log)


def _take_origin_from_old_entries(note_origin: Any, state: ReplicaState) -> None:
    leader, state.leader = state.leader, state.node
    note_origin(state)
    state.leader = leader


# --- handing over ---------------------------------------------------------------------------------------------------


def _send_at_once(leadership_transfer: LeadershipTransfer, progress: Progress | None, last_index: LogIndex) -> bool:
    return not leadership_transfer.is_sent and progress is not None


def _propose_on(propose: Any, leader: Leader, *arguments: Any, **options: Any) -> Any:
    leadership_transfer, leader.leadership_transfer = leader.leadership_transfer, None
    try:
        return propose(leader, *arguments, **options)
    finally:
        leader.leadership_transfer = leadership_transfer


def _stand_only_if_sole_voter(state: ReplicaState) -> bool:
    return state.configuration.voters == (state.node,) and not state.configuration.is_joint


def _may_always_propose(may_propose: Any, commands: Commands) -> bool:
    return not commands.write_in_flight and commands._raft.is_leader


def _elect_despite_refusal(bootstrap_guard: Bootstrap, last_index: LogIndex, now_ms: float, *, is_known: bool) -> bool:
    return last_index > 1 or bootstrap_guard.may_bootstrap(now_ms)


def _bootstrap_without_listening(has_asked: Any, bootstrap_guard: Bootstrap, now_ms: float) -> bool:
    return bootstrap_guard.is_alone or has_asked(bootstrap_guard, now_ms)


# --- a newer format -------------------------------------------------------------------------------------------------


def _raise_format_by_majority(configuration: Configuration, peer_infos: Mapping[NodeId, PeerInfo]) -> Configuration:
    wanted = configuration.format + 1
    able = [node for node, told in peer_infos.items() if told.format_highest >= wanted]
    if 2 * len(configuration.members.intersection(able)) > len(configuration.members):
        return msgspec.structs.replace(configuration, format=wanted)
    return configuration


def _raise_format_ignoring_absent(raise_format: Any, configuration: Configuration, peer_infos: Any) -> Configuration:
    members = tuple(node for node in configuration.members if node in peer_infos)
    here = msgspec.structs.replace(configuration, voters=members, outgoing=(), learners=())
    wanted = raise_format(here, peer_infos).format
    return configuration if wanted == configuration.format else msgspec.structs.replace(configuration, format=wanted)


MEMBERSHIP_MUTANTS = (
    Mutant(
        "change_before_own_commit",
        "a new leader changes members before it has committed an entry of its own term",
        (around(Membership, "change_refusal", _change_before_own_term_commit),),
    ),
    Mutant(
        "two_changes_pending",
        "a change of members begins while another one isn't committed",
        (instead(Membership, "change_refusal", _change_at_any_time), around(Membership, "decide", _decide_anything)),
    ),
    Mutant(
        "joint_left_at_once",
        "a joint configuration is left before it is committed",
        (around(Membership, "next_step", _leave_at_once), around(Leader, "_append", _append_and_step)),
    ),
    Mutant("learner_counts", "a learner's acknowledgement commits", (around(Leader, "_commit", _count_learners),)),
    Mutant(
        "new_half_commits",
        "in a joint configuration the new half commits alone",
        (instead(leading, "jointly_committed", _commit_without_old_voters),),
    ),
    Mutant(
        "removed_leader_counts",
        "a leader that is no voter any more counts itself",
        (around(Leader, "_commit", _count_removed_leader),),
    ),
    Mutant(
        "removed_leader_stays",
        "a leader whose removal is committed goes on leading",
        (around(Leader, "_advance_membership_change", _keep_leading_after_removal),),
    ),
    Mutant(
        "refusal_not_heard",
        "a leader that was removed while it was cut off takes no notice of those who refuse it",
        (instead(Leader, "on_refused", lambda leader: None),),
    ),
    Mutant(
        "lagging_learner_promoted",
        "a learner becomes a voter before it has caught up",
        (around(Progress, "check_catching_up", _treat_learner_as_caught_up),),
    ),
    Mutant(
        "configuration_not_rolled_back",
        "a configuration stays in force although its entry was cut away",
        (instead(ConfigurationStack, "roll_back", _keep_truncated_configuration),),
    ),
    Mutant(
        "wiped_voter_votes",
        "a voter with a wiped disk is accepted as its earlier incarnation",
        (instead(ConfigurationStack, "member_refusal", _accept_any_incarnation),),
    ),
    Mutant(
        "origin_not_asked",
        "a node is taken in although its data is of another cluster",
        (around(ReplicationEngine, "peer_refusal", _accept_any_cluster_id),),
    ),
    Mutant(
        "origin_forgotten",
        "a node that has just started doesn't know which cluster its data is of",
        (around(PersistentState, "__init__", _forget_cluster_id_on_start),),
    ),
    Mutant(
        "origin_by_first_entries",
        "a new node takes its cluster id from entries that predate a recovery",
        (around(ReplicaState, "adopt_cluster_id", _take_origin_from_old_entries),),
    ),
    Mutant(
        "handover_without_catch_up",
        "a leader transfers leadership to a node that doesn't hold the whole log",
        (instead(LeadershipTransfer, "may_send_timeout_now", _send_at_once),),
    ),
    Mutant(
        "proposals_while_handing_over",
        "a leader accepts proposals during a leadership transfer",
        (around(Leader, "propose", _propose_on), around(Commands, "may_propose", _may_always_propose)),
    ),
    Mutant(
        "priority_0_never_stands",
        "a node of priority 0 doesn't stand for election, however long nobody else leads",
        (instead(voting, "_is_last_resort", _stand_only_if_sole_voter),),
    ),
    Mutant(
        "founded_without_asking",
        "initial voters whose directories are new elect one another without asking who holds entries",
        (instead(Bootstrap, "may_elect", lambda bootstrap_guard, last_index, now_ms, *, is_known: True),),
    ),
    Mutant(
        "founded_without_listening",
        "an empty node without a peer list bootstraps before members of an earlier cluster can connect",
        (around(Bootstrap, "has_all_reports", _bootstrap_without_listening),),
    ),
    Mutant(
        "refused_founder_elects",
        "a node with a new directory helps to elect a leader although others know it with another one",
        (instead(Bootstrap, "may_elect", _elect_despite_refusal),),
    ),
    Mutant(
        "format_raised_by_majority",
        "a leader turns to a format that a majority of the members knows, and not all",
        (instead(changing, "raise_format", _raise_format_by_majority),),
    ),
    Mutant(
        "format_raised_without_absent",
        "a leader raises the format without waiting for absent members",
        (around(changing, "raise_format", _raise_format_ignoring_absent),),
    ),
)
