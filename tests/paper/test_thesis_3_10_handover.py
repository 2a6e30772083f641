"""Thesis §3.10: leadership transfer, and the choice of its target."""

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


def test_up_to_date_target_gets_timeout_now_immediately() -> None:
    """Step 3: the leader sends TimeoutNow, which is as if the target's election timer had elapsed."""
    raft = replicating()

    raft.transfer("b")

    assert told_to_lead(settle(raft)) == ["b"]


def test_lagging_target_catches_up_before_timeout_now() -> None:
    """Step 2: the leader fully updates the target's log."""
    raft = replicating()
    raft.propose(1, b"x", count=1)
    settle(raft)
    raft.transfer("b")
    assert told_to_lead(settle(raft)) == []

    acknowledge(raft, "b")

    assert told_to_lead(settle(raft)) == ["b"]


def test_proposals_are_rejected_during_leadership_transfer() -> None:
    """Step 1: the prior leader stops accepting new client requests."""
    raft = replicating()
    raft.transfer("b")

    with pytest.raises(Overloaded, match="being transferred to b"):
        raft.propose(1, b"x", count=1)
    with pytest.raises(ChangePending, match="being transferred to b"):
        raft.propose_change(AddLearner("x"))

    assert not raft.may_propose


def test_transfer_is_aborted_when_target_is_too_slow() -> None:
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


@pytest.mark.parametrize("peer", ["b", "c"])
def test_transfer_is_aborted_early_only_if_its_target_disconnects(peer: str) -> None:
    """Writes don't wait an election timeout for a node that has stopped."""
    raft = replicating()
    raft.transfer("b")
    settle(raft)

    raft.on_peer_disconnected(peer)
    time_out(raft)

    assert raft.may_propose == (peer == "b")


def leader_that_lost(peer: str):
    """Return a leader that has received a last reply of `peer` after the end of their connection."""
    raft = replicating()
    raft.on_introduction(peer, PeerInfo())
    raft.on_peer_disconnected(peer)
    acknowledge(raft, "b", "c")
    return raft


def test_transfer_to_disconnected_node_is_refused_until_it_reconnects() -> None:
    raft = leader_that_lost("b")
    with pytest.raises(ChangeRefused, match="has disconnected"):
        raft.transfer("b")
    assert raft.may_propose

    raft.on_introduction("b", PeerInfo())
    raft.transfer("b")

    assert raft.leadership_transfer.target == "b"


@pytest.mark.parametrize(("lost", "chosen"), ["bc", "cb"])
def test_transfer_without_target_chooses_a_connected_voter(lost: str, chosen: str) -> None:
    raft = leader_that_lost(lost)

    raft.transfer()

    assert raft.leadership_transfer.target == chosen


def test_transfer_works_after_a_disconnect_if_the_host_introduces_no_peers() -> None:
    raft = replicating()
    raft.on_peer_disconnected("b")
    acknowledge(raft, "b")

    raft.transfer("b")

    assert raft.leadership_transfer.target == "b"


def test_timeout_now_is_repeated_with_each_heartbeat() -> None:
    raft = replicating()
    raft.transfer("b")
    settle(raft)
    assert told_to_lead(settle(raft)) == []

    time_out(raft)

    assert told_to_lead(settle(raft)) == ["b"]


def test_transfer_without_target_tries_each_voter_once() -> None:
    raft = replicating()
    raft.transfer()

    for target in "cb":
        assert told_to_lead(settle(raft)) == [target]
        raft.step(target, TimeoutNow(raft.term))

    assert raft.may_propose


@pytest.mark.parametrize("arguments", [{"target": "b"}, {"without": ["c"]}], ids=["named", "excluded"])
def test_declined_transfer_does_not_fall_back_to_an_unwanted_voter(arguments) -> None:
    raft = replicating()
    raft.transfer(**arguments)
    settle(raft)

    raft.step("b", TimeoutNow(raft.term))

    assert raft.may_propose


def test_transfer_without_target_outlives_a_declined_transfer_that_it_has_joined() -> None:
    raft = replicating()
    raft.transfer("b")
    settle(raft)

    raft.transfer()
    raft.step("b", TimeoutNow(raft.term))

    assert told_to_lead(settle(raft)) == ["c"]


def test_declined_transfer_tries_the_candidates_of_its_first_caller_first() -> None:
    """A stopping node first asks for a successor that isn't drained, and then for any."""
    raft = replicating(voters="abcd")
    raft.transfer(without=["d"])
    raft.transfer()

    for target in "cbd":
        assert told_to_lead(settle(raft)) == [target]
        raft.step(target, TimeoutNow(raft.term))

    assert raft.may_propose


@pytest.mark.parametrize(("without", "chosen"), [([], "b"), (["b"], "c")])
def test_voter_that_failed_to_take_over_is_chosen_last(without, chosen) -> None:
    raft = replicating()
    raft.transfer("c")
    settle(raft)
    raft.step("c", TimeoutNow(raft.term))

    raft.transfer(without=without)

    assert told_to_lead(settle(raft)) == [chosen]


def test_target_that_has_just_restarted_takes_over() -> None:
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.crash("b")
    cluster.start("b")

    cluster["a"].transfer("b")
    cluster.run()

    assert cluster.leader == "b"


def test_transfer_completes_without_waiting_for_election_timeout() -> None:
    """Thesis §3.10: the target will most likely win at once."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put(b"1")
    now_ms = cluster.now_ms

    cluster["a"].transfer("b")
    cluster.run()

    assert (cluster.leader, cluster.now_ms) == ("b", now_ms)


def test_default_transfer_target_is_most_up_to_date_follower() -> None:
    """The follower with the longest log needs the least catching up."""
    raft = replicating()
    raft.propose(1, b"x", count=1)
    settle(raft)
    acknowledge(raft, "c")

    raft.transfer()

    assert told_to_lead(settle(raft)) == ["c"]


def test_repeated_transfer_request_is_idempotent() -> None:
    """Operators may repeat a request."""
    raft = replicating()
    raft.transfer("a")
    assert raft.leadership_transfer is None, "it leads already"

    raft.transfer("b")
    raft.transfer("b")
    with pytest.raises(ChangePending, match="already being transferred to b"):
        raft.transfer("c")

    assert told_to_lead(settle(raft)) == ["b"]


def test_transfer_to_ineligible_target_is_refused_with_reason() -> None:
    """Non-members, learners, unresponsive voters and voters with priority 0 are ineligible."""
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


def test_transfer_on_follower_raises_not_leader() -> None:
    with pytest.raises(NotLeader):
        replica().transfer("b")


def test_follower_drops_timeout_now_from_non_leader() -> None:
    """Otherwise any node could depose the leader."""
    raft = replica(term=2, log=(1, 2))

    sent = told(raft, "b", TimeoutNow(2))

    assert only(sent, RequestVote) == []
    assert raft.dropped == 1


# --- priorities -----------------------------------------------------------------------------------------------------


def test_leadership_moves_to_caught_up_voter_with_highest_priority() -> None:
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


def test_leadership_does_not_move_between_equal_priorities() -> None:
    """Otherwise leadership would rotate forever."""
    raft = replicating()
    sent = []
    for _ in range(100):
        time_out(raft)
        acknowledge(raft, "b", "c")
        sent += settle(raft)

    assert told_to_lead(sent) == []


def test_sole_voter_leads_despite_priority_0() -> None:
    """This happens after recovery from a lost majority, or when all other voters were removed."""
    raft = replica(voters="a", log=(1, 1), priority=0)

    time_out(raft)
    settle(raft)

    assert raft.is_leader


def test_priority_0_node_does_not_campaign_on_timeout_or_timeout_now() -> None:
    raft = replica(priority=0)
    for _ in range(5):
        time_out(raft)
    assert (raft.role, raft.term) == ("follower", 1)
    told(raft, "b", append(2, (1, 1)))

    told(raft, "b", TimeoutNow(2))

    assert (raft.role, raft.term) == ("follower", 2)


class ReluctantC(Cluster):
    """A cluster in which c has priority 0."""

    def start(self, name: str) -> None:
        config, self.config = self.config, {**self.config, "priority": 0 if name == "c" else 1}
        super().start(name)
        self.config = config


def test_priority_0_node_campaigns_after_long_leaderless_period() -> None:
    """If it holds the only complete log, no other node can be elected. It transfers leadership as soon as it can."""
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


def test_failed_transfers_to_preferred_node_back_off_exponentially() -> None:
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


def test_leader_resumes_immediately_when_target_declines_transfer() -> None:
    """The target declines by returning TimeoutNow."""
    raft = replicating()
    raft.transfer("b")
    settle(raft)

    raft.step("c", TimeoutNow(raft.term))
    is_open_for_others = raft.may_propose
    raft.step("b", TimeoutNow(raft.term))

    assert not is_open_for_others
    assert raft.may_propose
    assert [change.why for change in raft.take_output().changes if "b can't lead now" in change.why]


def test_target_that_cannot_apply_entries_declines_transfer() -> None:
    """Its version may lack a command. Otherwise the leader would block writes for an election timeout."""
    raft = replica(term=2)
    raft.step("b", append(2))
    raft.halt("lacks a command")

    sent = told(raft, "b", TimeoutNow(2))

    assert told_to_lead(sent) == ["b"]


def test_removed_leader_under_load_hands_over_without_election_timeout() -> None:
    """Nodes that have applied the removal ignore the leader, so it announces the commit only after TimeoutNow."""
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
