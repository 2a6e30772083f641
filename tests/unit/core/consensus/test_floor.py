"""The floor: how a leader finds it, when it is written, and what a vote from below it counts."""

import pytest

from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.messages import AddLearner, AppendReply, Floor, RequestVote, VoteReply
from aegis_replication._core.consensus.peer_info import KEEPS_FLOOR, PeerInfo
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import NOTHING, EntryId, SnapshotMeta
from tests.support.raft_replicas import (
    COMMANDS,
    Sent,
    append,
    campaign,
    configuration_of,
    only,
    replica,
    settle,
    time_out,
    told,
)

FLOOR = EntryId(2, 3)


def leading(*, old: str = "", **arguments) -> Raft:
    """Return a leader that looks for the floor at each heartbeat, and whose members hold its no-op, 2:2.

    The nodes `old` don't support the floor.
    """
    raft = replica(check_quorum=False, **arguments)
    internal.raise_floor_every(raft, 1.0)
    peers = sorted(raft.configuration.members - {"a"})
    for peer in peers:
        raft.on_introduction(peer, PeerInfo(features=0 if peer in old else KEEPS_FLOOR))
    campaign(raft)
    for peer in peers:
        told(raft, peer, VoteReply(2, True))
    acknowledge(raft, peers)
    return raft


def acknowledge(raft: Raft, peers) -> None:
    for peer in peers:
        told(raft, peer, AppendReply(raft.term, 0, raft.log.last_index))


def write(raft: Raft, *, to: str) -> None:
    raft.propose(COMMANDS, b"")
    settle(raft)
    acknowledge(raft, to)


def heartbeat(raft: Raft) -> Sent:
    """Let one heartbeat pass, and return the floors that the leader sends."""
    time_out(raft)
    return [(peer, message) for peer, message in settle(raft) if type(message) is Floor]


def below(term: int, *, pre: bool = False) -> VoteReply:
    return VoteReply(term, True, pre, is_below_floor=True)


# --- the leader ---


@pytest.mark.parametrize("members", [{}, {"voters": "ab", "learners": "c"}], ids=["voter", "learner"])
def test_floor_stays_at_the_last_entry_of_a_lagging_member(members):
    raft = leading(**members)
    write(raft, to="b")

    assert raft.log.committed == 3
    assert {message.entry for _, message in heartbeat(raft)} == {EntryId(2, 2)}


def test_floor_waits_until_all_members_hold_the_newest_configuration():
    raft = leading(learners="d")
    raft.propose_change(AddLearner("e"))
    settle(raft)
    acknowledge(raft, "bc")
    raft.step("e", AppendReply(2, 0, 2))

    assert heartbeat(raft) == []


def test_floor_is_sent_neither_to_the_previous_release_nor_to_a_member_that_lacks_it():
    raft = leading(old="c")
    heartbeat(raft)
    raft.propose_change(AddLearner("d"))
    raft.on_introduction("d", PeerInfo(features=KEEPS_FLOOR))

    assert [peer for peer, _ in heartbeat(raft) + heartbeat(raft)] == ["b"]


def test_idle_leader_repeats_the_floor_only_on_a_new_connection():
    raft = leading()
    heartbeat(raft)
    assert heartbeat(raft) == [(peer, Floor(2, EntryId(2, 2), is_idle=True)) for peer in "bc"]
    assert heartbeat(raft) == []

    raft.on_peer_disconnected("c")
    raft.on_introduction("c", PeerInfo(features=KEEPS_FLOOR))

    assert [peer for peer, _ in heartbeat(raft)] == ["c"]


def test_leader_writes_the_floor_by_itself_only_once_its_log_has_stopped_growing():
    raft, writes = leading(), []

    for _ in range(3):
        time_out(raft)
        writes.append(raft.take_output().write)

    assert [each and each.hard_state.floor for each in writes] == [None, EntryId(2, 2), None]


def test_sole_member_writes_no_floor():
    raft = leading(voters="a")

    for _ in range(3):
        time_out(raft)
        assert raft.take_output().write is None


# --- a follower ---


@pytest.fixture
def follower() -> Raft:
    """The node a, which follows b and holds FLOOR."""
    raft = replica(log=(1, 2, 2))
    told(raft, "b", append(2, FLOOR, commit=3))
    return raft


def test_floor_of_a_busy_group_goes_to_the_disk_with_the_next_entries(follower):
    follower.step("b", Floor(2, FLOOR))
    assert follower.take_output().write is None

    follower.step("b", append(2, FLOOR, [2]))

    assert follower.take_output().write.hard_state.floor == FLOOR


def test_heartbeat_is_answered_while_the_floor_is_being_written(follower):
    follower.step("b", Floor(2, FLOOR, is_idle=True))
    assert follower.take_output().write.hard_state.floor == FLOOR

    follower.step("b", append(2, FLOOR))

    assert only(follower.take_output().messages, AppendReply)


def test_full_disk_gets_no_write_for_the_floor(follower):
    follower.on_room_changed(0)

    follower.step("b", Floor(2, FLOOR, is_idle=True))

    assert follower.take_output().write is None


@pytest.mark.parametrize(("announced", "kept"), [(FLOOR, FLOOR), (EntryId(2, 4), NOTHING)])
def test_candidate_sends_the_floor_if_its_log_held_it(follower, announced, kept):
    told(follower, "b", Floor(2, announced))

    time_out(follower)
    requests = only(settle(follower) + told(follower, "b", VoteReply(3, True, pre=True)), RequestVote)

    assert {(each.pre, each.floor) for each in requests} == {(True, kept), (False, kept)}


# --- a voter ---


@pytest.mark.parametrize("pre", [True, False])
@pytest.mark.parametrize(
    ("held", "is_below"),
    [
        ({"log": (1, 2)}, True),
        ({"log": (1, 1, 1, 1)}, True),
        ({"log": (1, 2, 2)}, False),
        ({"log": (1, 2, 2), "damaged": [2, 3]}, False),
        (
            {"entries": [], "base": FLOOR, "snapshot": SnapshotMeta(*FLOOR, 3, configuration_of("abc").encode(), 1)},
            False,
        ),
        ({"log": (1, 3)}, False),
    ],
    ids=["short", "long with overwritten entries", "level", "damaged", "compacted", "cut and recovered"],
)
def test_vote_says_whether_its_log_ends_below_the_floor(held, is_below, pre):
    sent = told(replica(**held), "b", RequestVote(4, EntryId(3, 9), pre, floor=FLOOR))

    assert sent == [("b", VoteReply(4, True, pre, is_below))]


def test_voter_below_the_floor_says_once_what_to_do():
    raft = replica()

    for candidate in "bcb":
        raft.step(candidate, RequestVote(3, FLOOR, pre=True, floor=FLOOR))

    (line,) = raft.take_output().changes
    assert line.is_alarming
    assert "ends at entry 1, but b knows that it had acknowledged entry 3" in line.why
    assert "Start the other voters" in line.why


# --- a candidate ---


def test_pre_vote_from_below_the_floor_makes_no_majority():
    raft = replica()
    time_out(raft)

    told(raft, "b", below(2, pre=True))

    assert (raft.role, raft.term) == ("pre-candidate", 1)


@pytest.mark.promise("A node on an old copy of its directory")
@pytest.mark.parametrize("is_late", [False, True])
def test_vote_from_below_the_floor_makes_no_majority(is_late):
    raft = campaign(replica())
    if is_late:
        time_out(raft)

    told(raft, "b", below(2))
    assert not raft.is_leader

    told(raft, "c", VoteReply(2, True))
    assert raft.is_leader


def test_intact_majority_wins_beside_a_vote_from_below_the_floor():
    raft = campaign(replica(voters="abcde"))

    told(raft, "b", below(2))
    told(raft, "c", VoteReply(2, True))
    told(raft, "d", VoteReply(2, True))

    assert raft.is_leader


@pytest.mark.parametrize("voters", ["ab", "abc"])
def test_votes_from_below_the_floor_count_if_all_voters_agree(voters):
    raft = campaign(replica(voters=voters))

    for voter in voters[1:]:
        told(raft, voter, below(2))

    assert raft.is_leader
