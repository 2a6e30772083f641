"""Raft §6; thesis §4: membership changes and their safety rules."""

import pytest

from aegis_replication._core.consensus.changes import AddLearner, Demote, Promote, Remove, Replace, SetAddress
from aegis_replication._core.consensus.configuration import decode_configuration
from aegis_replication._core.consensus.messages import AppendReply, TimeoutNow, VoteReply
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication.errors import (
    ChangePending,
    InvalidArgument,
    LearnerLags,
    MemberExists,
    NotLeader,
    UnknownMember,
    WouldLoseQuorum,
)
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    CONFIGURATION,
    configuration_of,
    elected,
    entry,
    leader,
    log_of,
    replica,
    replicating,
    settle,
    time_out,
)


def acknowledge(raft, *peers: str, index: int | None = None) -> None:
    for peer in peers:
        raft.step(peer, AppendReply(raft.term, 0, raft.log.last_index if index is None else index))


def let_commit(raft) -> None:
    """Acknowledge all entries from all peers until the leader appends no more."""
    for _ in range(6):
        settle(raft)
        if not raft.is_leader:
            return
        acknowledge(raft, *sorted(raft.configurations.members - {raft.node}))
    settle(raft)


def with_learner(**arguments):
    """Return a leader of a, b and c, with a caught-up learner x."""
    raft = replicating(**arguments)
    raft.propose_change(AddLearner("x"))
    let_commit(raft)
    for _ in range(2):
        time_out(raft)
        let_commit(raft)
    return raft


# --- when a change may begin ----------------------------------------------------------------------------------------


def test_membership_change_waits_for_commit_in_current_term() -> None:
    """The flaw of single-server changes (raft-dev, 2015): an earlier leader's change may still go either way."""
    raft = leader()

    with pytest.raises(ChangePending, match="new and has committed nothing"):
        raft.propose_change(AddLearner("x"))

    acknowledge(raft, "b")
    assert raft.propose_change(AddLearner("x")) is not None


def test_only_one_membership_change_is_pending_at_a_time() -> None:
    """Thesis §4.1: a leader must not append a new configuration until the last one is committed."""
    raft = replicating()
    raft.propose_change(AddLearner("x"))

    with pytest.raises(ChangePending, match="not committed yet"):
        raft.propose_change(AddLearner("y"))

    let_commit(raft)
    assert raft.propose_change(AddLearner("y")) is not None


def test_new_leader_treats_inherited_uncommitted_change_as_pending() -> None:
    """Thesis §4.1: the uncommitted part of its log may contain a configuration."""
    entries = [*log_of(1, 2), entry(2, 3, configuration_of("abcd").encode(), kind=CONFIGURATION, count=0)]
    raft = elected(entries=entries, voters="abc")

    with pytest.raises(ChangePending):
        raft.propose_change(AddLearner("x"))

    assert raft.configuration.voters == ("a", "b", "c", "d")


def test_only_leader_accepts_membership_changes() -> None:
    """Thesis §4.1."""
    raft = replica()

    with pytest.raises(NotLeader):
        raft.propose_change(AddLearner("x"))


def test_directly_proposed_configuration_waits_for_commit_in_current_term() -> None:
    """The rule applies to `propose` as well as to `propose_change`."""
    raft = leader()

    with pytest.raises(ChangePending):
        raft.propose(CONFIGURATION, configuration_of("abcd").encode())


# --- single steps ---------------------------------------------------------------------------------------------------


def test_learner_counts_towards_majority_as_soon_as_promotion_is_appended() -> None:
    """Thesis §4.2.1."""
    raft = with_learner()
    assert raft.configuration.learners == ("x",)

    raft.propose_change(Promote("x"))
    acknowledge(raft, "b")
    settle(raft)
    assert raft.log.committed < raft.log.last_index, "two of four are no majority"
    acknowledge(raft, "x")

    assert raft.log.committed == raft.log.last_index
    assert raft.configuration == configuration_of("abcx", founders="abc")


def test_a_learner_that_lags_is_not_promoted() -> None:
    """Thesis §4.2.1: a new server must be caught up before it counts."""
    raft = replicating()
    raft.propose_change(AddLearner("x"))
    acknowledge(raft, "b", "c")
    for _ in range(5):
        time_out(raft)
        acknowledge(raft, "b", "c")
    settle(raft)

    with pytest.raises(LearnerLags, match="x holds 0 of 3 entries"):
        raft.propose_change(Promote("x"))


def test_learner_is_not_promoted_if_catch_up_round_exceeds_election_timeout() -> None:
    """Thesis §4.2.1: rounds get shorter; only one that is short enough will do."""
    raft = replicating()
    raft.propose_change(AddLearner("x"))
    settle(raft)
    acknowledge(raft, "b", "c", "x")
    for _ in range(3):  # it answers, but what it holds is always a round of 200 ms behind
        behind = raft.log.last_index
        raft.propose(1, b"more", count=1)
        for _ in range(4):
            time_out(raft)
            acknowledge(raft, "b", "c")
            acknowledge(raft, "x", index=behind)
        settle(raft)

    with pytest.raises(LearnerLags):
        raft.propose_change(Promote("x"))


def test_caught_up_learner_is_promoted_automatically() -> None:
    """Thesis §4.2.1."""
    cluster = Cluster("abcx", voters="abc")
    cluster.elect("a")
    for number in range(20):
        cluster.put(b"%d" % number)
    cluster["a"].propose_change(AddLearner("x", promote=True))

    cluster.pass_time(400)

    assert cluster["x"].configuration.voters == ("a", "b", "c", "x")
    assert cluster["a"].configuration.promotions == {}


def test_acks_from_learners_previous_incarnation_do_not_count() -> None:
    """Another data directory replied before the log named one. Its acks would promote the named one too early."""
    raft = with_learner()
    raft.on_introduction("x", PeerInfo(7))

    raft.propose_change(AddLearner("x", incarnation=8))
    acknowledge(raft, "b")
    settle(raft)

    with pytest.raises(LearnerLags, match="0 of"):
        raft.propose_change(Promote("x"))


def test_pending_promotions_count_towards_voter_limit() -> None:
    """Each successive leader once crashed when it promoted one learner too many."""
    raft = replicating("n00", voters=[f"n{count:02}" for count in range(24)])

    raft.propose_change(AddLearner("x", promote=True))
    let_commit(raft)

    with pytest.raises(InvalidArgument, match="26 voters and 26 members exceed the limits of 25"):
        raft.propose_change(AddLearner("y", promote=True))


def test_replacement_of_demoted_voter_counts_towards_voter_limit() -> None:
    raft = replicating("n00", voters=[f"n{count:02}" for count in range(25)])
    for change in (Replace("n24", "x"), Demote("n24")):
        raft.propose_change(change)
        acknowledge(raft, *raft.configuration.voters[1:])
        settle(raft)

    with pytest.raises(InvalidArgument, match="26 voters"):
        raft.propose_change(AddLearner("y", promote=True))


def test_requested_promotion_survives_leader_crash() -> None:
    """The request is in the log, so the next leader completes it."""
    cluster = Cluster("abcx", voters="abc")
    cluster.elect("a")
    cluster.put(b"1")
    cluster["a"].propose_change(AddLearner("x", promote=True))
    cluster.run()
    cluster.crash("a")

    cluster.pass_time(1500)

    assert cluster[cluster.leader].configuration.voters == ("a", "b", "c", "x")


def test_no_op_membership_change_appends_nothing() -> None:
    """Operators may repeat a request."""
    raft = with_learner()
    last = raft.log.last_index

    for change in (AddLearner("x"), Promote("b"), Demote("x"), Remove("z"), AddLearner("b", promote=True)):
        assert raft.propose_change(change) is None

    assert raft.log.last_index == last


@pytest.mark.parametrize(
    ("change", "error", "words"),
    [
        (Promote("z"), UnknownMember, "add it first"),
        (Demote("z"), UnknownMember, "nothing to demote"),
        (SetAddress("z", "h:1"), UnknownMember, "no address to change"),
        (SetAddress("b", "nowhere"), InvalidArgument, "host:port"),
        (AddLearner("b"), MemberExists, "is already a voter"),
        (AddLearner("no name"), InvalidArgument, "node id"),
        (Replace("z", "y"), UnknownMember, "so it can't be replaced"),
        (Replace("b", "b"), InvalidArgument, "can't replace itself"),
        (Replace("b", "c"), MemberExists, "c is already a voter: replace"),
    ],
)
def test_invalid_membership_change_raises_and_appends_nothing(change, error, words: str) -> None:
    raft = replicating()
    last = raft.log.last_index

    with pytest.raises(error, match=words):
        raft.propose_change(change)

    assert raft.log.last_index == last


def test_node_cannot_replace_two_voters_at_once() -> None:
    """Otherwise the dead voter that it was to replace would stay, and a healthy one would be removed."""
    raft = replicating()
    raft.propose_change(Replace("b", "x"))
    let_commit(raft)

    with pytest.raises(MemberExists, match="x is about to replace b"):
        raft.propose_change(Replace("c", "x"))


@pytest.mark.promise("You can add, remove and replace any node")
def test_a_change_that_would_leave_no_majority_alive_is_refused() -> None:
    """Thesis §4.2: availability; with c silent, removing b leaves nobody to commit it."""
    raft = replicating()
    for _ in range(8):
        time_out(raft)
        acknowledge(raft, "b")

    with pytest.raises(WouldLoseQuorum, match="c did not respond recently"):
        raft.propose_change(Remove("b"))

    assert raft.propose_change(Remove("c")) is not None


def test_new_leader_counts_only_responding_members_as_alive() -> None:
    """A new leader knows nothing about a member until that member replies."""
    raft = leader()
    acknowledge(raft, "b")
    settle(raft)

    with pytest.raises(WouldLoseQuorum):
        raft.propose_change(Remove("b"))


def test_last_voter_cannot_be_removed() -> None:
    """Thesis §4.1: an empty configuration could never be left."""
    raft = leader(voters="a")

    with pytest.raises(WouldLoseQuorum, match="last voter"):
        raft.propose_change(Remove("a"))


# --- joint consensus ------------------------------------------------------------------------------------------------


def test_replacement_goes_through_joint_consensus() -> None:
    """§6: C-old,new first, then C-new by itself."""
    raft = with_learner()
    raft.propose_change(Replace("c", "x"))
    let_commit(raft)

    configurations = [
        decode_configuration(held.payload)
        for held in raft.log.slice(raft.log.first, raft.log.last_index + 1)
        if held.kind == CONFIGURATION
    ]

    assert [(each.voters, each.outgoing) for each in configurations[-2:]] == [
        (("a", "b", "x"), ("a", "b", "c")),
        (("a", "b", "x"), ()),
    ]
    assert raft.configuration.members == {"a", "b", "x"}


def test_old_majority_alone_cannot_commit_in_joint_consensus() -> None:
    """§6: agreement requires separate majorities from both."""
    raft = with_learner(voters="abc")
    raft.propose_change(Demote("c"), joint=True)
    settle(raft)
    committed = raft.log.committed

    acknowledge(raft, "c")  # a majority of the old half: a and c
    assert raft.log.committed == committed
    acknowledge(raft, "b")

    assert raft.log.committed > committed


def test_a_joint_configuration_is_left_only_when_it_is_committed() -> None:
    """§6: only then is it safe to create the next one."""
    raft = with_learner()
    raft.propose_change(Demote("c"), joint=True)
    settle(raft)
    last = raft.log.last_index
    time_out(raft)
    settle(raft)
    assert raft.log.last_index == last

    acknowledge(raft, "b")
    settle(raft)

    assert raft.log.last_index == last + 1
    assert not raft.configuration.is_joint


def test_new_leader_completes_inherited_joint_change() -> None:
    """§6: the elected node has C-old,new, or else the change never happened."""
    payload = configuration_of("abd", outgoing="abc").encode()
    entries = [*log_of(1, 2), entry(2, 3, payload, kind=CONFIGURATION, count=0)]
    raft = replica(entries=entries)
    time_out(raft)
    for voter in "b":
        raft.step(voter, VoteReply(raft.term + 1, True, pre=True))
    settle(raft)
    raft.step("b", VoteReply(raft.term, True))

    let_commit(raft)

    assert raft.configuration == configuration_of("abd")
    assert raft.log.committed == raft.log.last_index


# --- removed and demoted leaders ------------------------------------------------------------------------------------


def test_removed_leader_does_not_count_itself_in_majority() -> None:
    """Thesis §4.2.2: it manages a cluster that doesn't include itself."""
    raft = replicating()
    raft.propose_change(Remove("a"))
    settle(raft)
    last = raft.log.last_index

    acknowledge(raft, "b")
    assert raft.log.committed < last, "b alone is no majority of b and c"
    acknowledge(raft, "c")

    assert raft.log.committed == last


def test_removed_leader_transfers_leadership_and_steps_down() -> None:
    """Thesis §4.2.2: it steps down once C-new is committed; the best follower needn't wait for a timeout."""
    raft = replicating()
    raft.propose_change(Remove("a"))
    settle(raft)
    acknowledge(raft, "b", "c")

    sent = settle(raft)

    assert [target for target, message in sent if isinstance(message, TimeoutNow)] == ["c"]
    while raft.is_leader:
        time_out(raft)
        acknowledge(raft, "b", "c")
    assert raft.take_output().changes[-1].why == "is no longer a voter"


def test_a_removed_leader_begins_no_further_change() -> None:
    """Thesis §4.2.2: nodes that have applied its removal ignore it. Without CheckQuorum, it once led forever."""
    raft = replicating(check_quorum=False)
    raft.propose_change(Remove("a"))
    settle(raft)
    last = raft.log.last_index
    # The leader's next step, as soon as it may be taken.
    raft.on_introduction("b", PeerInfo(peer_address="b.test:7482"))

    acknowledge(raft, "b", "c")
    with pytest.raises(ChangePending, match="a is no longer a voter"):
        raft.propose_change(AddLearner("x"))
    settle(raft)

    assert (raft.log.committed, raft.log.last_index) == (last, last)
    for _ in range(20):
        time_out(raft)
    assert not raft.is_leader
    assert raft.take_output().changes[-1].why == "is no longer a voter"


def test_demoted_leader_transfers_leadership() -> None:
    """Like a removed leader, a demoted one has no vote, and hands over."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put(b"1")
    cluster["a"].propose_change(Demote("a"))

    cluster.pass_time(100)

    assert cluster.leader in ("b", "c")
    assert cluster["a"].configuration.learners == ("a",)
    assert cluster["a"].role == "follower"


def test_server_campaigns_while_its_own_removal_is_uncommitted() -> None:
    """Thesis §4.2.2: until C-new is committed, a server outside of it may be needed; it doesn't count itself."""
    cluster = Cluster("ab")
    cluster.elect("a")
    cluster.put(b"1")
    cluster.cut("a", "b")
    cluster["a"].propose_change(Remove("a"))
    cluster.run()
    cluster.crash("a")
    cluster.start("a")
    cluster.heal()

    cluster.pass_time(2000)

    assert cluster.leader == "b"
    assert cluster["b"].configuration.voters == ("b",)
    assert cluster["b"].log.committed == cluster["b"].log.last_index


def test_a_removed_server_gets_the_entry_that_removes_it() -> None:
    """Once it has that entry, it stops asking for votes. Thesis §4.2.3 needs other means where it doesn't get it."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put(b"1")
    cluster["a"].propose_change(Remove("c"))
    cluster.pass_time(100)

    assert cluster["c"].configuration.voters == ("a", "b")
    assert cluster["c"].applied_to >= cluster["c"].configuration_index
    cluster.pass_time(2000)
    assert cluster["c"].role == "follower"
    assert cluster.leader == "a"


def test_server_unaware_of_its_removal_does_not_disrupt_leader() -> None:
    """Thesis §4.2.3: messages from non-members are dropped."""
    cluster = Cluster("abc", pre_vote=False)
    cluster.elect("a")
    cluster.put(b"1")
    cluster.isolate("c")
    cluster["a"].propose_change(Remove("c"))
    cluster.pass_time(100)
    term = cluster["a"].term
    cluster.heal()

    cluster.pass_time(3000)

    assert cluster["a"].is_leader
    assert cluster["a"].term == term
