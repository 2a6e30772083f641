"""When a node with a new directory may begin a cluster: each case once, then through the votes of real replicas."""

from random import Random

import pytest

from aegis_replication._core.consensus.bootstrap import Bootstrap
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.configuration import ConfigurationStack, make_configuration
from aegis_replication._core.consensus.messages import AppendEntries, RequestVote, VoteReply
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import NOTHING, EntryId, HardState, Kind, RecoveredGroup, make_entry

ABORT_AFTER_MS = 1000.0
FIRST = EntryId(1, 1)


def founding() -> Bootstrap:
    return Bootstrap(("b", "c"), ABORT_AFTER_MS)


def founder(founding: Bootstrap) -> Raft:
    return Raft(
        node="a",
        group=1,
        config=RaftConfig(node_id="a", peers=["b", "c"]),
        recovered=RecoveredGroup(HardState(), NOTHING, []),
        bootstrap=make_configuration("abc"),
        random=Random(1),
        now_ms=0.0,
        founding=founding,
    )


def said(raft: Raft) -> list:
    messages = []
    while output := raft.take_output():
        messages += output.messages
        if output.write is not None:
            raft.on_persisted(output.write.number)
    return [message for _, message in messages]


def test_it_may_when_all_others_have_said_that_theirs_are_new_too() -> None:
    asked = founding()

    asked.note_log("b", False)
    assert not asked.may_begin(0.0)
    asked.note_log("c", False)

    assert asked.may_begin(0.0)
    assert asked.refusal == ""


def test_those_who_cannot_be_reached_are_not_waited_for_for_ever() -> None:
    asked = founding()
    asked.note_log("b", False)

    assert not asked.may_begin(ABORT_AFTER_MS - 1.0)
    assert asked.may_begin(ABORT_AFTER_MS)


@pytest.mark.parametrize("now_ms", [0.0, ABORT_AFTER_MS, 1e9])
def test_one_that_holds_entries_is_enough_to_forbid_it_for_good(now_ms: float) -> None:
    asked = founding()
    asked.note_log("b", False)

    asked.note_log("c", True)

    assert not asked.may_begin(now_ms)
    assert "c already had entries of this cluster" in asked.refusal


def test_one_that_is_heard_late_forbids_it_too() -> None:
    asked = founding()
    asked.note_log("b", False)
    assert asked.may_begin(ABORT_AFTER_MS)

    asked.note_log("c", True)

    assert not asked.may_begin(ABORT_AFTER_MS)


def test_what_one_says_first_counts() -> None:
    """The second time it may hold what both have founded meanwhile, in another group."""
    asked = founding()
    asked.note_log("b", False)
    asked.note_log("c", False)

    asked.note_log("b", True)

    assert asked.may_begin(0.0)


def test_a_member_like_any_other_asks_nobody() -> None:
    asked = founding()
    asked.note_log("c", True)

    asked.is_over = True

    assert asked.may_begin(0.0)
    assert asked.refusal == ""


def test_a_founder_that_may_not_begin_neither_stands_nor_votes_for_another_with_nothing() -> None:
    asked = founding()
    asked.note_log("c", True)
    raft = founder(asked)
    said(raft)

    raft.tick(raft.deadline_ms)
    raft.step("b", RequestVote(2, FIRST, pre=True))
    raft.step("b", RequestVote(2, FIRST))

    assert raft.role == "follower"
    assert [(reply.pre, reply.granted) for reply in said(raft) if isinstance(reply, VoteReply)] == [
        (True, False),
        (False, False),
    ]


def test_when_all_are_heard_it_votes_for_one_that_holds_entries() -> None:
    """In this way a founder gets in that was late at the first start."""
    asked = founding()
    asked.note_log("c", True)
    raft = founder(asked)
    said(raft)

    raft.step("c", RequestVote(3, EntryId(2, 2)))
    assert said(raft) == [VoteReply(3, False)]

    asked.note_log("b", True)
    raft.step("c", RequestVote(4, EntryId(2, 2)))
    assert said(raft) == [VoteReply(4, True)]


def test_one_that_is_refused_helps_nobody_until_the_configuration_names_its_directory() -> None:
    """A wiped node must not elect a candidate that was removed meanwhile, when neither knows of it."""
    asked = founding()
    asked.note_log("b", True)
    asked.note_log("c", True)
    asked.is_refused = asked.is_over = True  # even a late packet to its former self makes it no member
    raft = founder(asked)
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


def test_a_founder_that_may_begin_stands_and_votes() -> None:
    asked = founding()
    asked.note_log("b", False)
    asked.note_log("c", False)
    raft = founder(asked)
    said(raft)

    raft.step("b", RequestVote(2, FIRST))
    assert said(raft) == [VoteReply(2, True)]

    raft.tick(raft.deadline_ms)
    assert raft.role == "pre-candidate"


def test_an_unlisted_member_that_calls_forbids_it_too() -> None:
    """Such a member took the place of a founder later, and holds what the others have lost."""
    asked = founding()

    asked.note_log("d", True)
    asked.note_log("b", False)
    asked.note_log("c", False)

    assert not asked.may_begin(ABORT_AFTER_MS)


# --- a founder that was told of no others ----------------------------------------------------------------------------


def lone(asked: Bootstrap) -> Raft:
    return Raft(
        node="a",
        group=1,
        config=RaftConfig(node_id="a"),
        recovered=RecoveredGroup(HardState(), NOTHING, []),
        bootstrap=make_configuration("a"),
        random=Random(1),
        now_ms=0.0,
        founding=asked,
    )


def pass_time(raft: Raft, *, until_ms: float, since_ms: float = 0.0) -> None:
    for now_ms in range(int(since_ms), int(until_ms), 50):
        raft.tick(float(now_ms))
        said(raft)


def test_a_lone_founder_listens_and_then_leads() -> None:
    raft = lone(Bootstrap((), ABORT_AFTER_MS, is_alone=True))

    pass_time(raft, until_ms=ABORT_AFTER_MS)
    before = raft.log.last_index
    pass_time(raft, until_ms=2 * ABORT_AFTER_MS, since_ms=ABORT_AFTER_MS)

    assert before == 0  # members of an earlier cluster began with another first entry
    assert raft.is_leader


def test_a_lone_founder_that_a_member_calls_begins_nothing_and_takes_that_clusters_first_entry() -> None:
    asked = Bootstrap((), ABORT_AFTER_MS, is_alone=True)
    raft = lone(asked)

    asked.note_log("b", True)
    pass_time(raft, until_ms=5 * ABORT_AFTER_MS)
    assert (raft.role, raft.log.last_index) == ("follower", 0)

    first = make_entry(1, 1, 1, Kind.CONFIGURATION, make_configuration("abc").encode(), count=0, stamp=1)
    raft.step("b", AppendEntries(3, NOTHING, 1, 0, (first,)))
    assert raft.configuration.voters == ("a", "b", "c")


def test_time_in_which_it_heard_nobody_since_it_was_busy_is_no_listening() -> None:
    raft = lone(Bootstrap((), ABORT_AFTER_MS, is_alone=True))

    raft.tick(0.0)
    raft.tick(10 * ABORT_AFTER_MS)

    assert raft.log.last_index == 0


def test_one_that_was_added_anew_without_its_directory_is_known_by_what_a_leader_sent() -> None:
    """Seed 246: a member that had been refused before it was added held up its cluster for good."""
    stack = ConfigurationStack(EntryId(1, 1), make_configuration("abc"))
    assert not stack.knows("a", 7)

    stack.push(EntryId(2, 5), make_configuration("abc", incarnations={"a": 7}))
    assert stack.knows("a", 7)
    assert not stack.knows("a", 8)

    stack.push(EntryId(2, 6), make_configuration("abc"))
    assert stack.knows("a", 8)
    assert not stack.knows("d", 8)
