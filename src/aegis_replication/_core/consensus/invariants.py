"""Assertions that hold for a replica after every input (Raft Figure 3, as far as one replica can see it)."""

from typing import NamedTuple

from aegis_replication._base.ids import LogIndex, NodeId, Term
from aegis_replication._core.consensus.candidate import Candidate
from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.progress import PROBE, REPLICATE
from aegis_replication._core.consensus.quorum import jointly_committed
from aegis_replication._core.consensus.raft import Raft


class Watermarks(NamedTuple):
    """The monotonic values of a replica at one moment, for comparison in a later check."""

    term: Term
    voted_for: NodeId | None
    committed: LogIndex
    applied_to: LogIndex
    base: LogIndex
    format: int  # of what is applied


def check(raft: Raft, since: Watermarks | None = None) -> Watermarks:
    """Assert the local invariants of `raft`, and that no watermark has decreased since an earlier check.

    Only the ends of the log are examined, so the simulator can afford this check after every step.
    """
    log = raft.log
    _check_log(raft)
    role = raft.current_role
    assert role.name == raft.role, f"role {raft.role} is a {role.name} object"
    if isinstance(role, Leader):
        _check_leader(raft, role)
    elif isinstance(role, Candidate):
        assert raft.voted_for == raft.node, f"candidate {raft.node} voted for {raft.voted_for}"
        assert raft.leader is None, f"candidate follows {raft.leader}"
    elif isinstance(role, Follower):
        assert raft.leader != raft.node, "follows itself"
        assert role.verified <= log.last_index, f"verified {role.verified} of {log.last_index}"
        assert raft.leader is not None or not role.asked, f"asks nobody about {len(role.asked)} reads"
        assert role.acknowledged <= log.durable, f"acknowledged {role.acknowledged}, durable {log.durable}"
    format = raft.configurations.oldest.format
    marks = Watermarks(raft.term, raft.voted_for, log.committed, raft.applied_to, log.base.index, format)
    if since is not None:
        _check_monotonic(marks, since)
    return marks


def _check_log(raft: Raft) -> None:
    """Assert that the log's indexes are in order, and consistent with the term, format and configuration."""
    log, stack = raft.log, raft.configurations
    base, last, committed, durable = log.base, log.last, log.committed, log.durable
    assert base.index <= committed <= last.index, f"{base} <= {committed} <= {last}"
    assert base.index <= durable <= last.index, f"{base} <= durable {durable} <= {last}"
    # A machine on its own disk may have applied what the log's disk has damaged since.
    ready = committed if log.is_damaged or committed < durable else durable
    assert base.index <= raft.applied_to <= ready, f"{base} <= applied {raft.applied_to} <= {ready}"
    assert last.term <= raft.term, f"log ends in {last}, term is {raft.term}"
    before_last = log.term_at(last.index - 1)
    assert before_last is None or before_last <= last.term, f"term {before_last} before {last}"
    format, highest = stack.current.format, raft.config.format_highest
    assert format <= highest, f"writes format {format}, may use {highest}"
    newest = stack.newest
    assert newest.index <= last.index, f"configuration at {newest}, log {last}"
    if len(stack) > 1 and newest.index > base.index:
        assert log.term_at(newest.index) == newest.term, f"configuration {newest} in force is not in the log"


def _check_monotonic(marks: Watermarks, since: Watermarks) -> None:
    """Assert that no watermark is lower than in `since`, and that the vote hasn't changed within a term."""
    assert marks.term >= since.term, f"term fell from {since.term} to {marks.term}"
    assert marks.committed >= since.committed, f"commit index fell from {since.committed} to {marks.committed}"
    assert marks.applied_to >= since.applied_to, f"applied fell from {since.applied_to} to {marks.applied_to}"
    assert marks.format >= since.format, f"format fell from {since.format} to {marks.format}"
    assert marks.base >= since.base, f"the log's start fell from {since.base} to {marks.base}"
    if marks.term == since.term and since.voted_for is not None:
        assert marks.voted_for == since.voted_for, (
            f"vote in term {marks.term} changed from {since.voted_for} to {marks.voted_for}"
        )


def _check_leader(raft: Raft, role: Leader) -> None:
    """Assert the invariants of a leader's own state and of each follower's progress."""
    log, last_index = raft.log, raft.log.last_index
    followers, matches = role.replication.progress, role.replication.matches
    assert raft.leader == raft.node, f"leads and follows {raft.leader}"
    assert raft.voted_for == raft.node, f"leads term {raft.term} and voted for {raft.voted_for}"
    assert last_index >= role.first_own, f"no-op {role.first_own} is not in the log that ends in {log.last}"
    expected = raft.configurations.members - {raft.node}
    assert followers.keys() == expected, f"progress of {sorted(followers)}, members {sorted(expected)}"
    last_round = role.heartbeat_rounds.round
    assert matches[raft.node] <= log.durable, f"own ack {matches[raft.node]}, durable {log.durable}"
    for peer, progress in followers.items():
        assert matches[peer] == progress.match <= last_index, (
            f"{peer}: match {progress.match}, counted as {matches[peer]}, log ends at {last_index}"
        )
        assert progress.match < progress.next <= last_index + 1, f"{peer}: {progress.match} < {progress.next}"
        assert progress.round <= last_round, f"{peer} answered round {progress.round} of {last_round}"
        assert progress.in_flight_bytes == sum(size for _, size in progress.in_flight), f"{peer}: window"
        assert progress.mode is REPLICATE or not progress.in_flight, f"{peer}: {progress.mode} in flight"
        assert progress.mode is PROBE or not progress.is_probing, f"{peer}: {progress.mode} is probing"
    _check_members(raft, role)
    _check_transfer(role)
    if log.committed >= role.first_own and not any(progress.lost_index for progress in followers.values()):
        held = max(jointly_committed(each.voters, each.outgoing, matches) for each in raft.configurations.held)
        assert log.committed <= held, f"committed {log.committed}, a majority holds {held}"


def _check_members(raft: Raft, role: Leader) -> None:
    """Assert one change at a time, and none before a commit in this term (thesis §4.1)."""
    log, stack = raft.log, raft.configurations
    own = stack.index >= role.first_own
    assert not own or log.committed >= role.first_own, (
        f"configuration {stack.index} was appended before own entry {role.first_own} was committed"
    )
    if log.committed >= role.first_own:
        pending = stack.count_uncommitted(log.committed)
        assert pending <= 1, f"{pending} configurations are not committed yet"


def _check_transfer(role: Leader) -> None:
    """Assert that a transfer doesn't wait for a disconnected target, and that nothing is appended after TimeoutNow."""
    state, log, transfer = role.state, role.state.log, role.leadership_transfer
    if transfer is None:
        return
    if transfer.target in state.disconnected_members:
        assert transfer.deadline_ms <= state.now_ms, f"writes wait for {transfer.target}, which has disconnected"
    if transfer.is_sent:
        assert log.last_index == transfer.last_index, f"log grew to {log.last} after {transfer.target} was told to lead"
