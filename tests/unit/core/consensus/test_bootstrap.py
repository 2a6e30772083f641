"""Tests of when a node with a new data directory may bootstrap a cluster, and how it votes until then."""

from random import Random

import pytest

from aegis_replication._core.consensus.bootstrap import Bootstrap
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import ConfigurationStack, make_configuration
from aegis_replication._core.consensus.messages import AppendEntries, RequestVote, VoteReply
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import NOTHING, EntryId, HardState, Kind, RecoveredGroup, make_entry

LISTENING_MS = 1000.0
FIRST = EntryId(1, 1)


def new_guard() -> Bootstrap:
    return Bootstrap(("b", "c"))


def initial_voter(guard: Bootstrap) -> Raft:
    return Raft(
        node="a",
        group=1,
        config=RaftConfig(node_id="a", peers=["b", "c"]),
        recovered=RecoveredGroup(HardState(), NOTHING, []),
        bootstrap=make_configuration("abc"),
        random=Random(1),
        now_ms=0.0,
        founding=guard,
    )


def said(raft: Raft) -> list:
    messages = []
    while output := raft.take_output():
        messages += output.messages
        if output.write is not None:
            raft.on_persisted(output.write.number)
    return [message for _, message in messages]


def test_bootstrap_is_allowed_once_all_peers_report_empty_logs() -> None:
    guard = new_guard()

    guard.record_peer_log("b", False)
    assert not guard.may_bootstrap(0.0)
    guard.record_peer_log("c", False)

    assert guard.may_bootstrap(0.0)
    assert guard.refusal == ""


def test_bootstrap_waits_for_an_unreachable_peer_without_a_limit() -> None:
    guard = new_guard()
    guard.record_peer_log("b", False)

    assert not guard.may_bootstrap(1e12)
    assert guard.missing_voters == ["c"]


@pytest.mark.parametrize("now_ms", [0.0, LISTENING_MS, 1e9])
def test_one_peer_with_entries_blocks_bootstrap_permanently(now_ms: float) -> None:
    guard = new_guard()
    guard.record_peer_log("b", False)

    guard.record_peer_log("c", True)

    assert not guard.may_bootstrap(now_ms)
    assert "c already had entries of this cluster" in guard.refusal


def test_bootstrap_uses_only_first_report_of_each_peer() -> None:
    """A later report may count entries that both nodes have bootstrapped since, in another group."""
    guard = new_guard()
    guard.record_peer_log("b", False)
    guard.record_peer_log("c", False)

    guard.record_peer_log("b", True)

    assert guard.may_bootstrap(0.0)


def test_finished_bootstrap_ignores_peer_reports() -> None:
    guard = new_guard()
    guard.record_peer_log("c", True)

    guard.is_finished = True

    assert guard.may_bootstrap(0.0)
    assert guard.refusal == ""


def test_blocked_node_neither_campaigns_nor_votes_for_empty_candidate() -> None:
    guard = new_guard()
    guard.record_peer_log("c", True)
    raft = initial_voter(guard)
    said(raft)

    raft.tick(raft.deadline_ms)
    raft.step("b", RequestVote(2, FIRST, pre=True))
    raft.step("b", RequestVote(2, FIRST))

    assert raft.role == "follower"
    assert [(reply.pre, reply.granted) for reply in said(raft) if isinstance(reply, VoteReply)] == [
        (True, False),
        (False, False),
    ]


def test_blocked_node_votes_for_nonempty_candidate_after_all_peers_report() -> None:
    """This is how an initial voter that missed the first start joins."""
    guard = new_guard()
    guard.record_peer_log("c", True)
    raft = initial_voter(guard)
    said(raft)

    raft.step("c", RequestVote(3, EntryId(2, 2)))
    assert said(raft) == [VoteReply(3, False)]

    guard.record_peer_log("b", True)
    raft.step("c", RequestVote(4, EntryId(2, 2)))
    assert said(raft) == [VoteReply(4, True)]


def test_refused_node_votes_only_after_configuration_lists_its_incarnation() -> None:
    """A wiped node must not elect a candidate that was removed meanwhile, when neither knows of it."""
    guard = new_guard()
    guard.record_peer_log("b", True)
    guard.record_peer_log("c", True)
    guard.is_refused = guard.is_finished = True  # even a late packet to its former self makes it no member
    raft = initial_voter(guard)
    raft.on_introduction("a", PeerInfo(incarnation=7))
    said(raft)

    raft.step("c", RequestVote(3, EntryId(2, 2)))
    raft.tick(raft.deadline_ms)
    assert (said(raft), raft.role) == ([VoteReply(3, False)], "follower")

    known = make_configuration("abc", incarnations={"a": 7}).encode()
    entries = (make_entry(1, 3, 2, Kind.CONFIGURATION, known, count=0, stamp=2),)
    raft.step("c", AppendEntries(3, FIRST, 1, 0, entries))
    said(raft)
    raft.step("b", RequestVote(4, EntryId(3, 2), force=True))

    assert said(raft) == [VoteReply(4, True)]


def test_node_allowed_to_bootstrap_campaigns_and_votes() -> None:
    guard = new_guard()
    guard.record_peer_log("b", False)
    guard.record_peer_log("c", False)
    raft = initial_voter(guard)
    said(raft)

    raft.step("b", RequestVote(2, FIRST))
    assert said(raft) == [VoteReply(2, True)]

    raft.tick(raft.deadline_ms)
    assert raft.role == "pre-candidate"


def test_unlisted_peer_with_entries_blocks_bootstrap() -> None:
    """Such a peer replaced an initial voter, and holds the entries that the others have lost."""
    guard = new_guard()

    guard.record_peer_log("d", True)
    guard.record_peer_log("b", False)
    guard.record_peer_log("c", False)

    assert not guard.may_bootstrap(LISTENING_MS)


# --- bootstrap without peers ------------------------------------------------------------------------------------------


def lone(guard: Bootstrap) -> Raft:
    return Raft(
        node="a",
        group=1,
        config=RaftConfig(node_id="a"),
        recovered=RecoveredGroup(HardState(), NOTHING, []),
        bootstrap=make_configuration("a"),
        random=Random(1),
        now_ms=0.0,
        founding=guard,
    )


def pass_time(raft: Raft, *, until_ms: float, since_ms: float = 0.0) -> None:
    for now_ms in range(int(since_ms), int(until_ms), 50):
        raft.tick(float(now_ms))
        said(raft)


def test_single_node_bootstrap_waits_for_peers_before_leading() -> None:
    raft = lone(Bootstrap((), listens_until_ms=LISTENING_MS))

    pass_time(raft, until_ms=LISTENING_MS)
    before = raft.log.last_index
    pass_time(raft, until_ms=2 * LISTENING_MS, since_ms=LISTENING_MS)

    assert before == 0  # members of an earlier cluster began with another first entry
    assert raft.is_leader


def test_single_node_joins_existing_cluster_instead_of_bootstrapping() -> None:
    guard = Bootstrap((), listens_until_ms=LISTENING_MS)
    raft = lone(guard)

    guard.record_peer_log("b", True)
    pass_time(raft, until_ms=5 * LISTENING_MS)
    assert (raft.role, raft.log.last_index) == ("follower", 0)

    first = make_entry(1, 1, 1, Kind.CONFIGURATION, make_configuration("abc").encode(), count=0, stamp=1)
    raft.step("b", AppendEntries(3, NOTHING, 1, 0, (first,)))
    assert raft.configuration.voters == ("a", "b", "c")


def test_stalled_time_does_not_count_towards_bootstrap_wait() -> None:
    raft = lone(Bootstrap((), listens_until_ms=LISTENING_MS))

    raft.tick(0.0)
    raft.tick(10 * LISTENING_MS)

    assert raft.log.last_index == 0


def test_member_added_again_without_incarnation_matches_any_incarnation() -> None:
    """Seed 246: a member that had been refused before it was added blocked its cluster permanently."""
    stack = ConfigurationStack(EntryId(1, 1), make_configuration("abc"))
    assert not stack.matches_incarnation("a", 7)

    stack.push(EntryId(2, 5), make_configuration("abc", incarnations={"a": 7}))
    assert stack.matches_incarnation("a", 7)
    assert not stack.matches_incarnation("a", 8)

    stack.push(EntryId(2, 6), make_configuration("abc"))
    assert stack.matches_incarnation("a", 8)
    assert not stack.matches_incarnation("d", 8)
