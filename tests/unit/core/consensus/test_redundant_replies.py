"""Tests of `Raft.is_redundant`, which recognizes acknowledgements that need no immediate processing."""

import pytest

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
