"""Tests of how a leader recognizes the acknowledgements and flushes that need no immediate processing."""

import pytest

from aegis_replication._core.consensus import internal
from aegis_replication._core.consensus.messages import AppendReply
from aegis_replication.log import Kind
from tests.support.raft_replicas import replicating, settle, told


def committed_without_c():
    raft = replicating()
    index = raft.propose(Kind.COMMANDS, b"").index
    settle(raft)
    assert not raft.is_redundant("b", AppendReply(raft.term, 0, index))
    told(raft, "b", AppendReply(raft.term, 0, index))
    return raft, AppendReply(raft.term, 0, index)


def test_ack_of_already_committed_last_entry_is_redundant():
    raft, reply = committed_without_c()

    assert raft.is_redundant("c", reply)
    raft.step("c", reply)

    assert not raft.take_output()
    assert not raft.is_redundant("c", reply), "an answer to a heartbeat counts for the quorum check"


@pytest.mark.parametrize(
    "event", [lambda raft: raft.propose(Kind.COMMANDS, b""), lambda raft: raft.transfer("c")], ids=["entry", "transfer"]
)
def test_ack_is_not_redundant_while_leader_waits_for_follower(event):
    raft, reply = committed_without_c()

    event(raft)

    assert not raft.is_redundant("c", reply)


def test_ack_with_new_round_higher_term_or_unknown_sender_is_not_redundant():
    raft, reply = committed_without_c()
    raft.read()
    settle(raft)

    assert not raft.is_redundant("c", AppendReply(raft.term, 1, reply.matched))
    assert not raft.is_redundant("c", AppendReply(raft.term + 1, 0, reply.matched))
    assert not raft.is_redundant("z", reply)


def sent_and_unflushed(raft):
    """Propose an entry. Return its write's number, and a follower's acknowledgement."""
    index = raft.propose(Kind.COMMANDS, b"").index
    return raft.take_output().write.number, AppendReply(raft.term, 0, index)


@pytest.mark.parametrize("first", ["flush", "ack"])
def test_first_copy_of_an_entry_commits_nothing_and_the_second_cannot_wait(first):
    raft = replicating()
    number, reply = sent_and_unflushed(raft)
    assert internal.lacks_two_copies(raft)
    assert internal.is_first_copy(raft, "b", reply)

    raft.on_persisted(number) if first == "flush" else raft.step("b", reply)

    assert not raft.take_output()
    assert not internal.lacks_two_copies(raft)
    assert not internal.is_first_copy(raft, "c", reply)


def test_flush_of_a_sole_voter_cannot_wait():
    raft = replicating(voters="a")

    sent_and_unflushed(raft)

    assert not internal.lacks_two_copies(raft)


def test_nothing_waits_while_an_earlier_entry_is_uncommitted():
    raft = replicating()
    sent_and_unflushed(raft)

    _, reply = sent_and_unflushed(raft)

    assert not internal.lacks_two_copies(raft)
    assert not internal.is_first_copy(raft, "b", reply)


def test_ack_with_new_round_other_term_or_unknown_sender_is_no_mere_first_copy():
    raft = replicating()
    _, reply = sent_and_unflushed(raft)

    assert not internal.is_first_copy(raft, "b", AppendReply(raft.term, 1, reply.matched))
    assert not internal.is_first_copy(raft, "b", AppendReply(raft.term + 1, 0, reply.matched))
    assert not internal.is_first_copy(raft, "z", reply)
