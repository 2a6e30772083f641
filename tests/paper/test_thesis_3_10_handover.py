"""Thesis §3.10: how leadership is handed over, and to whom."""

from itertools import pairwise

import pytest

from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.consensus.messages import AppendReply, RequestVote, TimeoutNow
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication.errors import ChangePending, ChangeRefused, NotLeader, Overloaded, UnknownMember
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import append, only, replica, replicating, settle, time_out, told


def acknowledge(raft, *peers: str) -> None:
    for peer in peers:
        raft.step(peer, AppendReply(raft.term, 0, raft.log.last_index))


def told_to_lead(sent) -> list[str]:
    return [target for target, message in sent if isinstance(message, TimeoutNow)]


def test_a_target_that_has_caught_up_is_told_at_once() -> None:
    """Step 3: the leader sends TimeoutNow, which is as if the target's election timer had elapsed."""
    raft = replicating()

    raft.transfer("b")

    assert told_to_lead(settle(raft)) == ["b"]


def test_a_target_that_lags_is_brought_up_first() -> None:
    """Step 2: the leader fully updates the target's log."""
    raft = replicating()
    raft.propose(1, b"x", count=1)
    settle(raft)
    raft.transfer("b")
    assert told_to_lead(settle(raft)) == []

    acknowledge(raft, "b")

    assert told_to_lead(settle(raft)) == ["b"]


def test_nothing_is_proposed_meanwhile() -> None:
    """Step 1: the prior leader stops accepting new client requests."""
    raft = replicating()
    raft.transfer("b")

    with pytest.raises(Overloaded, match="being transferred to b"):
        raft.propose(1, b"x", count=1)
    with pytest.raises(ChangePending, match="being transferred to b"):
        raft.propose_change(AddLearner("x"))

    assert not raft.may_propose


def test_a_target_that_needs_too_long_is_given_up() -> None:
    """If the transfer doesn't complete after about an election timeout, the prior leader resumes."""
    raft = replicating()
    raft.propose(1, b"x", count=1)
    settle(raft)
    raft.transfer("b")
    for _ in range(10):
        time_out(raft)
        raft.step("b", AppendReply(raft.term, 0, 0))
        acknowledge(raft, "c")
    settle(raft)

    assert raft.is_leader
    assert raft.leadership_transfer is None
    assert raft.may_propose


def test_the_whole_takes_no_election_timeout() -> None:
    """Thesis §3.10: the target will most likely win at once."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put(b"1")
    now_ms = cluster.now_ms

    cluster["a"].transfer("b")
    cluster.run()

    assert (cluster.leader, cluster.now_ms) == ("b", now_ms)


def test_the_best_follower_is_chosen_when_nobody_is_named() -> None:
    """The longest log needs the least."""
    raft = replicating()
    raft.propose(1, b"x", count=1)
    settle(raft)
    acknowledge(raft, "c")

    raft.transfer()

    assert told_to_lead(settle(raft)) == ["c"]


def test_asking_again_changes_nothing() -> None:
    """Operators repeat themselves."""
    raft = replicating()
    raft.transfer("a")
    assert raft.leadership_transfer is None, "it leads already"

    raft.transfer("b")
    raft.transfer("b")
    with pytest.raises(ChangePending, match="already being transferred to b"):
        raft.transfer("c")

    assert told_to_lead(settle(raft)) == ["b"]


def test_a_target_that_can_not_lead_is_refused_by_name() -> None:
    """Strangers, learners, the silent, and those that never lead."""
    raft = replicating(voters="abc", learners="x")
    raft.on_introduction("c", PeerInfo(priority=0))
    with pytest.raises(UnknownMember, match="z is not a member"):
        raft.transfer("z")
    with pytest.raises(UnknownMember, match="x is a learner"):
        raft.transfer("x")
    with pytest.raises(ChangeRefused, match="c has priority 0"):
        raft.transfer("c")
    for _ in range(4):
        time_out(raft)
        acknowledge(raft, "c")
    settle(raft)
    with pytest.raises(ChangeRefused, match="b did not respond recently"):
        raft.transfer("b")
    with pytest.raises(ChangeRefused, match="no other voter"):
        raft.transfer()


def test_a_follower_hands_nothing_over() -> None:
    """Only a leader can hand over."""
    with pytest.raises(NotLeader):
        replica().transfer("b")


def test_only_the_own_leader_may_tell_a_follower_to_stand() -> None:
    """Anybody else could end a leadership at will."""
    raft = replica(term=2, log=(1, 2))

    sent = told(raft, "b", TimeoutNow(2))

    assert only(sent, RequestVote) == []
    assert raft.dropped == 1


# --- priorities -----------------------------------------------------------------------------------------------------


def test_leadership_goes_to_the_highest_priority_that_is_level() -> None:
    """Thesis §3.10: leaders may prefer a server that is better placed."""
    raft = replicating()
    raft.on_introduction("b", PeerInfo(priority=5))
    raft.on_introduction("c", PeerInfo(priority=3))
    sent = []
    for _ in range(80):
        time_out(raft)
        acknowledge(raft, "b", "c")
        sent += settle(raft)
        if not raft.may_propose:
            break

    assert told_to_lead(sent) == ["b"]


def test_a_leader_of_equal_priority_stays() -> None:
    """Else leadership would go round."""
    raft = replicating()
    sent = []
    for _ in range(100):
        time_out(raft)
        acknowledge(raft, "b", "c")
        sent += settle(raft)

    assert told_to_lead(sent) == []


def test_priority_0_leads_where_there_is_no_other_voter() -> None:
    """So it is after a lost majority was given up, or all others were removed. Otherwise nobody would ever lead."""
    raft = replica(voters="a", log=(1, 1), priority=0)

    time_out(raft)
    settle(raft)

    assert raft.is_leader


def test_priority_0_never_stands_for_election() -> None:
    """Not by itself, not when asked."""
    raft = replica(priority=0)
    for _ in range(5):
        time_out(raft)
    assert (raft.role, raft.term) == ("follower", 1)
    told(raft, "b", append(2, (1, 1)))

    told(raft, "b", TimeoutNow(2))

    assert (raft.role, raft.term) == ("follower", 2)


class ReluctantC(Cluster):
    """c has priority 0."""

    def start(self, name: str) -> None:
        config, self.config = self.config, {**self.config, "priority": 0 if name == "c" else 1}
        super().start(name)
        self.config = config


def test_priority_0_stands_when_nobody_else_has_led_for_long() -> None:
    """If it holds the only whole log, nobody else could ever be elected. It makes way as soon as it can."""
    cluster = ReluctantC("abc")
    for one in "abc":
        cluster[one].on_introduction("c", PeerInfo(priority=0))
    cluster.elect("a")
    cluster.cut("a", "b")
    cluster.put(b"b misses this")
    cluster.crash("a")
    cluster.heal()

    cluster.pass_time(2_500)
    early = cluster.leaders
    cluster.pass_time(1_500)
    last_resort = cluster.leaders
    cluster.pass_time(10_000)

    assert (early, last_resort, cluster.leaders) == ([], ["c"], ["b"])


def test_a_preferred_node_that_does_not_take_over_is_asked_less_and_less() -> None:
    """Each attempt costs up to an election timeout without writes."""
    raft = replicating()
    raft.on_introduction("b", PeerInfo(priority=5))
    attempts, was_open = [], True
    for beat in range(2_000):
        time_out(raft)
        acknowledge(raft, "b", "c")
        settle(raft)
        if was_open and not raft.may_propose:
            attempts.append(beat)
        was_open = raft.may_propose

    pauses = [later - earlier for earlier, later in pairwise(attempts)]
    assert len(pauses) >= 3
    assert all(later > 1.7 * earlier for earlier, later in pairwise(pauses))


def test_a_target_that_can_not_lead_costs_no_election_timeout_without_writes() -> None:
    """It sends the order back, and the leader goes on."""
    raft = replicating()
    raft.transfer("b")
    settle(raft)

    raft.step("c", TimeoutNow(raft.term))
    is_open_for_others = raft.may_propose
    raft.step("b", TimeoutNow(raft.term))

    assert not is_open_for_others
    assert raft.may_propose
    assert [change.why for change in raft.take_output().changes if "b can't lead now" in change.why]


def test_a_target_that_can_apply_nothing_says_so_at_once() -> None:
    """Such as a program that lacks a command. Its leader would wait for an election timeout, without writes."""
    raft = replica(term=2)
    raft.step("b", append(2))
    raft.halt("lacks a command")

    sent = told(raft, "b", TimeoutNow(2))

    assert told_to_lead(sent) == ["b"]


def test_a_leader_that_was_removed_under_load_names_its_successor() -> None:
    """Whoever has applied the removal listens to it no more: so they hear of the commit after that."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put()
    cluster.pass_time(500)
    cluster["a"].propose_change(Remove("a"))
    began = cluster.now_ms
    while cluster.leaders == ["a"]:
        cluster.now_ms += 1
        for raft in cluster.rafts.values():
            raft.tick(cluster.now_ms)
        if cluster["a"].may_propose:
            cluster.propose(b"x", to="a")
        cluster.run(1)

    assert cluster.now_ms - began < 50, "no election timeout was needed"
