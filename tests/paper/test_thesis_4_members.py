"""Raft §6; thesis §4: who is listened to, what members say of themselves, and what is in force after a cut."""

from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.consensus.configuration import Configuration, make_configuration
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, VoteReply
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication.log import EntryId
from tests.support.raft_replicas import (
    CONFIGURATION,
    append,
    entry,
    only,
    replica,
    replicating,
    request_vote,
    settle,
    time_out,
    told,
)


def acknowledge(raft, *peers: str, index: int | None = None) -> None:
    for peer in peers:
        raft.step(peer, AppendReply(raft.term, 0, raft.log.last_index if index is None else index))


def let_commit(raft) -> None:
    """All peers acknowledge all, until nothing more follows."""
    for _ in range(6):
        settle(raft)
        if not raft.is_leader:
            return
        acknowledge(raft, *sorted(raft.configurations.members - {raft.node}))
    settle(raft)


def with_learner(**arguments):
    """A leader of a, b, c with a learner x that is level."""
    raft = replicating(**arguments)
    raft.propose_change(AddLearner("x"))
    let_commit(raft)
    for _ in range(2):
        time_out(raft)
        let_commit(raft)
    return raft


# --- who is listened to ---------------------------------------------------------------------------------------------


def test_a_learner_answers_a_candidate() -> None:
    """A learner may be a voter and not know it yet (thesis §4.2.2: votes don't depend on the voter's configuration)."""
    raft = replica("x", voters="abc", learners="x", term=2, log=(1, 2))

    assert told(raft, "b", request_vote(3)) == [("b", VoteReply(3, True))]


def test_a_learner_never_stands_for_election() -> None:
    """Thesis §4.2.1."""
    raft = replica("x", voters="abc", learners="x")

    for _ in range(5):
        time_out(raft)

    assert (raft.role, raft.term) == ("follower", 1)


def test_a_node_of_a_later_configuration_is_listened_to() -> None:
    """Thesis §4.1: servers accept a leader that isn't in their configuration. Here: if it knows a later one."""
    raft = replica(term=2, log=(1, 2))
    assert told(raft, "y", append(3, (2, 2), [3])) == []

    raft.on_introduction("y", PeerInfo(configuration=EntryId(2, 40)))
    told(raft, "y", append(3, (2, 2), [3]))

    assert raft.leader == "y"
    assert raft.log.last == EntryId(3, 3)


def test_what_a_node_says_of_its_address_is_newer_than_what_the_log_says() -> None:
    """Without a leader nobody can write the new one, and without the new one there may be no leader."""
    addresses = {"a": "h:1", "b": "h:2", "c": "h:3"}
    configuration = make_configuration("abc", addresses=addresses)
    raft = replica(entries=[entry(1, 1, configuration.encode(), kind=CONFIGURATION, count=0)])
    raft.on_introduction("b", PeerInfo(peer_address="g:2"))
    raft.on_introduction("c", PeerInfo())

    assert raft.peer_addresses == {"b": "g:2", "c": "h:3"}


def test_a_node_that_knows_no_later_configuration_is_a_stranger() -> None:
    """A removed node has an earlier one, and nothing to say."""
    raft = replica(term=2, log=(1, 2))

    raft.on_introduction("y", PeerInfo(configuration=EntryId(1, 1)))

    assert told(raft, "y", append(3, (2, 2), [3])) == []
    assert "not a member" in raft.configurations.member_refusal("y", PeerInfo(configuration=EntryId(1, 1))).reason


def test_what_a_leader_wrote_that_was_cut_off_is_no_later_configuration() -> None:
    """§5.4.1: the later term is newer. By the index alone, the new leader would be refused until the tail is gone."""
    payloads = [make_configuration("abc", learners=learners).encode() for learners in ("", "z")]
    raft = replica(entries=[entry(2, n, payload, kind=CONFIGURATION, count=0) for n, payload in enumerate(payloads, 1)])

    assert raft.configurations.member_refusal("y", PeerInfo(configuration=EntryId(3, 1))) is None
    assert "not a member" in raft.configurations.member_refusal("y", PeerInfo(configuration=EntryId(1, 9))).reason


def test_a_guest_is_a_stranger_again_once_its_configuration_is_here() -> None:
    """A guest is listened to because it has a later configuration. Once that is here, it has nothing new to tell."""
    raft = replica(term=2, log=(1, 2))
    raft.on_introduction("y", PeerInfo(configuration=EntryId(2, 3)))
    payload = make_configuration("abc", learners="z").encode()

    told(raft, "b", AppendEntries(2, EntryId(2, 2), 0, 0, (entry(2, 3, payload, kind=CONFIGURATION, count=0),)))

    assert told(raft, "y", append(3, (2, 3), [3])) == []


def test_a_voter_with_another_data_directory_is_refused() -> None:
    """A new directory has forgotten the votes and the log of the old one (thesis §11.7.2: servers must keep them)."""
    payload = Configuration(("a", "b", "c"), incarnations={"b": 7}).encode()
    raft = replica(entries=[entry(1, 1, payload, kind=CONFIGURATION, count=0)])
    refusal = raft.configurations.member_refusal

    assert refusal("b", PeerInfo(7)) is None
    assert "doesn't have the node's earlier votes" in refusal("b", PeerInfo(8)).reason
    assert refusal("b", PeerInfo(8, configuration=EntryId(1, 9))) is None, "added anew, as we have not heard yet"


# --- what members say of themselves ---------------------------------------------------------------------------------


def test_a_leader_logs_what_members_say_of_themselves() -> None:
    """Incarnations protect, addresses let the others find them."""
    raft = replicating()
    raft.on_introduction("a", PeerInfo(1, "h:1"))
    raft.on_introduction("b", PeerInfo(2, "h:2"))

    time_out(raft)
    let_commit(raft)

    assert raft.configuration.incarnations == {"a": 1, "b": 2}
    assert raft.configuration.addresses == {"a": "h:1", "b": "h:2"}


def test_a_known_incarnation_is_never_replaced_by_what_a_node_says() -> None:
    """Only an operator may decide that a voter's promises are void."""
    raft = replicating()
    raft.on_introduction("b", PeerInfo(2, "h:2"))
    time_out(raft)
    let_commit(raft)

    raft.on_introduction("b", PeerInfo(3, "elsewhere:9"))
    time_out(raft)
    let_commit(raft)

    assert raft.configuration.incarnations == {"b": 2}
    assert raft.configuration.addresses == {"b": "h:2"}


def test_what_a_node_said_before_it_was_removed_is_forgotten() -> None:
    """The next node under its name may be another one."""
    raft = replicating()
    raft.on_introduction("c", PeerInfo(5))
    time_out(raft)
    let_commit(raft)
    raft.propose_change(Remove("c"))
    let_commit(raft)

    raft.propose_change(AddLearner("c"))
    let_commit(raft)
    time_out(raft)
    let_commit(raft)

    assert raft.configuration.incarnations == {}


def test_a_member_added_anew_has_acknowledged_nothing() -> None:
    """The empty disk of the new member holds nothing of what the old one held."""
    raft = with_learner()
    raft.propose_change(AddLearner("x", incarnation=1))
    let_commit(raft)
    raft.propose_change(AddLearner("x", incarnation=2))
    sent = settle(raft)

    raft.step("x", AppendReply(raft.term, 0, 0, raft.log.last_index - 1, EntryId(0, 0)))
    sent += settle(raft)

    to_x = only([("", message) for target, message in sent if target == "x"], AppendEntries)
    assert to_x[-1].previous == EntryId(0, 0)


# --- falling back ---------------------------------------------------------------------------------------------------


def test_two_configurations_cut_away_at_once_leave_the_last_one_in_the_log() -> None:
    """Thesis §4.1; a truncated tail with several of them (as in a known bug of another implementation)."""
    raft = replica(term=2, log=(1, 2))
    for index, voters in ((3, "abcd"), (4, "abcde")):
        payload = make_configuration(voters).encode()
        told(
            raft,
            "b",
            AppendEntries(2, EntryId(2, index - 1), 0, 0, (entry(2, index, payload, kind=CONFIGURATION, count=0),)),
        )
    kept = make_configuration("abd").encode()

    told(raft, "c", AppendEntries(3, EntryId(2, 2), 0, 0, (entry(3, 3, kept, kind=CONFIGURATION, count=0),)))

    assert raft.configuration.voters == ("a", "b", "d")
    assert raft.configuration_index == 3
    assert [each.voters for each in raft.configurations.held] == [(), ("a", "b", "c"), ("a", "b", "d")]
