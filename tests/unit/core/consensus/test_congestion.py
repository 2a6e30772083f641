"""A congested link excuses a peer's silence for a limited time, and nothing is sent over it twice."""

import pytest

from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, VoteReply
from aegis_replication._core.consensus.output import Output
from aegis_replication._core.consensus.peer_info import IS_THREADED, PeerInfo
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import EntryId
from tests.support.raft_replicas import (
    COMMANDS,
    append,
    entry,
    leader,
    only,
    replica,
    replicating,
    request_vote,
    settle,
    snapshot_meta,
    told,
)

STEP_MS = 50


def following() -> Raft:
    """Return the replica b, which has heard its leader a at time 0."""
    raft = replica("b")
    told(raft, "a", append(1, (1, 1)))
    return raft


def pass_time(raft: Raft, duration_ms: int, *, congested: str = "", answering: str = "") -> list[Output]:
    """Let time pass while the links with some peers are congested, and some answer heartbeats. Returns the outputs."""
    outputs = []
    for _ in range(duration_ms // STEP_MS):
        now_ms = raft.current_role.state.now_ms + STEP_MS
        raft.tick(now_ms)
        for peer in congested:
            raft.on_peer_congested(peer, now_ms)
        for peer in answering:
            raft.step(peer, AppendReply(raft.term, 0, 0))
        outputs.append(raft.take_output())
    return outputs


def appends_to(peer: str, outputs: list[Output]) -> list[AppendEntries]:
    """Return the appends to `peer` that carry entries."""
    sent = [(target, message) for output in outputs for target, message in output.messages if target == peer]
    return [message for message in only(sent, AppendEntries) if message.entries]


def test_follower_waits_15_seconds_for_a_leader_on_a_congested_link() -> None:
    raft = following()

    pass_time(raft, 14_950, congested="a")
    assert (raft.role, raft.leader) == ("follower", "a")
    pass_time(raft, 400, congested="a")

    assert raft.role == "pre-candidate"


def test_follower_gives_up_a_second_after_the_last_report() -> None:
    raft = following()
    pass_time(raft, 2_000, congested="a")

    pass_time(raft, 950)
    assert raft.leader == "a"
    pass_time(raft, 400)

    assert raft.role == "pre-candidate"


def test_congested_link_with_another_peer_does_not_excuse_the_leader() -> None:
    raft = following()

    pass_time(raft, 350, congested="c")

    assert raft.role == "pre-candidate"


@pytest.mark.parametrize(("silent_ms", "is_granted"), [(14_950, False), (15_000, True)])
def test_follower_refuses_pre_votes_while_it_waits_for_its_leader(silent_ms: int, is_granted: bool) -> None:
    raft = following()
    pass_time(raft, silent_ms, congested="a")

    (reply,) = only(told(raft, "c", request_vote(2, pre=True)), VoteReply)

    assert reply.granted is is_granted


@pytest.mark.parametrize(("term", "is_granted"), [(2, True), (1, False)])
def test_later_pre_vote_of_the_leader_itself_ends_the_followers_wait(term: int, is_granted: bool) -> None:
    raft = following()
    pass_time(raft, 2_000, congested="a")

    (reply,) = only(told(raft, "a", request_vote(term, pre=True)), VoteReply)
    pass_time(raft, 400, congested="a")

    assert reply.granted is is_granted
    assert (raft.role == "pre-candidate") is is_granted


def test_disconnection_ends_the_followers_wait() -> None:
    raft = following()
    pass_time(raft, 2_000, congested="a")

    raft.on_peer_disconnected("a")
    pass_time(raft, STEP_MS)

    assert raft.role == "pre-candidate"


def test_leader_waits_15_seconds_for_a_majority_on_congested_links() -> None:
    raft = replicating()

    pass_time(raft, 14_900, congested="b")
    assert raft.is_leader
    pass_time(raft, 200, congested="b")

    assert not raft.is_leader


def test_leader_steps_down_if_congested_links_lead_only_to_a_minority() -> None:
    raft = replicating(voters="abcde")

    pass_time(raft, 400, congested="b")

    assert not raft.is_leader


def test_disconnection_ends_the_leaders_wait() -> None:
    raft = replicating()
    pass_time(raft, 2_000, congested="b")

    raft.on_peer_disconnected("b")
    pass_time(raft, 2 * STEP_MS)

    assert not raft.is_leader


@pytest.mark.long
def test_entries_are_sent_again_only_after_the_congestion_has_ended() -> None:
    raft = replicating()
    raft.propose(COMMANDS, b"large", count=1)
    settle(raft)

    during = pass_time(raft, 10_000, congested="b", answering="bc")
    after = pass_time(raft, 5_000, answering="bc")

    assert appends_to("b", during) == []
    assert appends_to("c", during)
    assert appends_to("b", after)


def test_probe_is_sent_again_only_after_the_congestion_has_ended() -> None:
    raft = leader()
    raft.on_peer_congested("b", raft.current_role.state.now_ms)

    during = pass_time(raft, 10_000, congested="b", answering="bc")
    after = pass_time(raft, 5_000, answering="bc")

    assert appends_to("b", during) == []
    assert appends_to("b", after)


@pytest.mark.parametrize("was_connected", [True, False])
def test_returning_follower_is_probed_although_the_congestion_lasts(was_connected: bool) -> None:
    raft = leader()
    if was_connected:
        raft.on_peer_disconnected("b")
    pass_time(raft, 1_000, answering="c")

    raft.on_introduction("b", PeerInfo())

    assert len(appends_to("b", pass_time(raft, 2_000, congested="b", answering="bc"))) == 1


@pytest.mark.long
def test_lost_entries_are_sent_again_after_two_minutes_of_congestion() -> None:
    raft = replicating()
    raft.propose(COMMANDS, b"lost", count=1)
    settle(raft)

    assert appends_to("b", pass_time(raft, 119_000, congested="b", answering="bc")) == []
    assert len(appends_to("b", pass_time(raft, 5_000, congested="b", answering="bc"))) == 1


def test_snapshot_is_sent_again_only_after_the_congestion_has_ended() -> None:
    raft = leader(entries=[entry(2, 5)], base=EntryId(2, 4), snapshot=snapshot_meta(2, 4))
    raft.step("b", AppendReply(raft.term, 0, 0, refused=5, hint=EntryId(1, 1)))
    assert raft.take_output().snapshot_targets == ["b"]

    during = pass_time(raft, 10_000, congested="b", answering="bc")
    after = pass_time(raft, 5_000, answering="bc")

    assert not any(output.snapshot_targets for output in during)
    assert any(output.snapshot_targets for output in after)


def test_follower_waits_twice_as_long_as_commands_have_blocked_a_leader() -> None:
    raft = following()
    raft.on_introduction("a", PeerInfo())
    raft.on_blocked(2_000, 0)

    pass_time(raft, 2_500)
    raft.on_peer_disconnected("a")  # as a transport does with a silent peer
    pass_time(raft, 1_400)
    assert raft.leader == "a"
    pass_time(raft, 500)
    assert raft.leader is None


def test_follower_replaces_a_killed_leader_at_once_after_a_block() -> None:
    raft = following()
    raft.on_introduction("a", PeerInfo())
    raft.on_blocked(2_000, 0)

    raft.on_peer_disconnected("a")
    pass_time(raft, 100)

    assert raft.leader is None


def test_timeout_is_normal_again_a_minute_after_a_block() -> None:
    raft = following()
    raft.on_blocked(2_000, 0)
    for _ in range(600):
        pass_time(raft, 100)
        told(raft, "a", append(1, (1, 1)))

    pass_time(raft, 350)

    assert raft.leader is None


def test_follower_waits_two_seconds_for_a_leader_with_a_storage_engine() -> None:
    raft = replica("b")
    raft.on_introduction("a", PeerInfo(features=IS_THREADED))
    told(raft, "a", append(1, (1, 1)))

    pass_time(raft, 1_950)
    assert raft.leader == "a"
    pass_time(raft, 250)
    assert raft.leader is None


def test_leader_waits_two_seconds_for_followers_with_a_storage_engine() -> None:
    raft = leader()
    for peer in "bc":
        raft.on_introduction(peer, PeerInfo(features=IS_THREADED))
    pass_time(raft, 100, answering="bc")

    pass_time(raft, 1_950)
    assert raft.is_leader
    pass_time(raft, 400)
    assert not raft.is_leader


def test_follower_replaces_a_killed_leader_with_a_storage_engine_at_once() -> None:
    raft = replica("b")
    raft.on_introduction("a", PeerInfo(features=IS_THREADED))
    told(raft, "a", append(1, (1, 1)))

    raft.on_peer_disconnected("a")
    pass_time(raft, 100)

    assert raft.leader is None
