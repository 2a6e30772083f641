"""Thesis §6.4: follower reads, which ask the leader for a read index."""

from typing import Any

import pytest

from aegis_replication._core.consensus.freshness import Freshness
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, ReadIndex, ReadIndexReply
from aegis_replication._core.consensus.reads import FollowerRead, ReadQueue
from aegis_replication.errors import NotLeader
from aegis_replication.log import EntryId
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import CheckedRaft, append, only, replica, replicating, settle, told


def following(**arguments: Any) -> CheckedRaft:
    """Return a follower of leader b in term 2."""
    raft = replica(term=2, **arguments)
    raft.step("b", append(2, (1, 1)))
    settle(raft)
    return raft


def test_follower_sends_one_read_index_request_to_leader() -> None:
    raft = following()

    raft.ask_leader()
    asked = [(target, message) for target, message in settle(raft) if isinstance(message, ReadIndex)]

    assert [target for target, _ in asked] == ["b"]
    assert asked[0][1].term == 2


def test_follower_serves_read_at_leaders_read_index() -> None:
    raft = following()
    ticket = raft.ask_leader()
    (question,) = only(settle(raft), ReadIndex)

    raft.step("b", ReadIndexReply(2, question.number, 17))

    assert raft.take_output().reads == [(ticket, 17)]


def test_leader_answers_read_index_after_new_heartbeat_round() -> None:
    raft = replicating()

    before = told(raft, "b", ReadIndex(raft.term, 5))
    round_ = only(before, AppendEntries)[0].round
    after = told(raft, "c", AppendReply(raft.term, round_, raft.log.last_index))

    assert only(before, ReadIndexReply) == []
    assert [message for _, message in after] == [ReadIndexReply(raft.term, 5, raft.log.committed)]


def test_one_round_confirms_leader_and_follower_reads() -> None:
    raft = replicating()
    ticket = raft.read()
    raft.step("b", ReadIndex(raft.term, 5))
    raft.step("c", ReadIndex(raft.term, 9))
    round_ = only(settle(raft), AppendEntries)[0].round

    raft.step("c", AppendReply(raft.term, round_, raft.log.last_index))
    output = raft.take_output()

    assert output.reads == [(ticket, raft.log.committed)]
    assert [message.number for _, message in output.messages] == [5, 9]


def test_read_index_reply_from_earlier_term_is_ignored() -> None:
    raft = following()
    raft.ask_leader()
    (question,) = only(settle(raft), ReadIndex)

    raft.step("b", ReadIndexReply(1, question.number, 17))

    assert raft.take_output().reads == []


def test_duplicate_read_index_reply_does_not_confirm_newer_read() -> None:
    """Late replies to a resent request once confirmed a newer read."""
    raft = following()
    first = raft.ask_leader()
    (question,) = only(settle(raft), ReadIndex)
    raft.step("b", ReadIndexReply(2, question.number, 17))
    assert raft.take_output().reads == [(first, 17)]

    raft.ask_leader()
    settle(raft)
    raft.step("b", ReadIndexReply(2, question.number, 17))

    assert raft.take_output().reads == []


def test_read_index_request_numbers_differ_across_restarts() -> None:
    """Otherwise a reply from before the restart could confirm a new read."""
    numbers = set()

    for seed in range(50):
        raft = following(seed=seed)
        raft.ask_leader()
        numbers.update(message.number for message in only(settle(raft), ReadIndex))

    assert len(numbers) == 50


def test_unanswered_read_index_request_is_resent_with_same_number() -> None:
    raft = following(heartbeat_interval=50)
    raft.ask_leader()
    first = only(settle(raft), ReadIndex)
    raft.tick(101.0)

    again = only(told(raft, "b", append(2, (1, 1))), ReadIndex)

    assert again == first


def test_pending_reads_are_reported_lost_on_leader_change() -> None:
    """Waiting clients must be told to retry."""
    raft = following()
    ticket = raft.ask_leader()
    settle(raft)

    raft.step("c", append(3))
    output = raft.take_output()

    assert output.lost_reads == [ticket]
    assert "1 waiting read dropped" in output.changes[-1].why


def test_follower_read_without_leader_raises_not_leader() -> None:
    raft = replica(term=2)

    with pytest.raises(NotLeader, match="without a leader"):
        raft.ask_leader()


def test_ask_leader_on_leader_performs_local_read() -> None:
    raft = replicating()

    ticket = raft.ask_leader()
    round_ = only(settle(raft), AppendEntries)[0].round
    raft.step("b", AppendReply(raft.term, round_, raft.log.last_index))

    assert raft.take_output().reads == [(ticket, raft.log.committed)]


def test_learner_can_request_read_index() -> None:
    """Thesis §4.2.1: a learner doesn't vote, but reads like any follower."""
    raft = replicating(voters="abc", learners="x")

    round_ = only(told(raft, "x", ReadIndex(raft.term, 5)), AppendEntries)[0].round
    answers = told(raft, "b", AppendReply(raft.term, round_, raft.log.last_index))

    assert answers == [("x", ReadIndexReply(raft.term, 5, raft.log.committed))]


def test_minority_leader_confirms_no_follower_read() -> None:
    cluster = Cluster("abcde")
    cluster.elect("a")
    for other in "cde":
        cluster.cut("a", other)
        cluster.cut("b", other)
    cluster["b"].ask_leader()

    cluster.pass_time(2000)

    assert cluster.reads["b"] == []


def test_duplicate_read_index_request_is_queued_once() -> None:
    queue = ReadQueue()
    for _ in range(3):
        queue.add(FollowerRead("b", 7))
    queue.start(1, 5)
    queue.add(FollowerRead("b", 7))

    assert len(queue) == 1
    assert queue.confirm(1) == [(FollowerRead("b", 7), 5)]
    queue.add(FollowerRead("b", 7))
    assert len(queue) == 1, "its answer was lost: it may be asked anew"


# --- reads that take any committed state ----------------------------------------------------------------------------


def test_stale_read_never_shows_older_state_after_restart() -> None:
    freshness = Freshness(9)  # entries up to 9 were in the log, and perhaps shown, before this process began

    freshness.on_leader(3, 5)

    assert not freshness.may_serve_stale(EntryId(3, 8))
    assert freshness.may_serve_stale(EntryId(3, 9))


def test_new_replica_serves_no_stale_read_before_catching_up() -> None:
    freshness = Freshness(0)

    assert not freshness.may_serve_stale(EntryId(0, 0)), "nobody has told it anything"
    freshness.on_leader(4, 100)

    assert not freshness.may_serve_stale(EntryId(4, 99))
    assert freshness.may_serve_stale(EntryId(4, 100))


def test_new_replica_serves_no_stale_read_before_new_leaders_first_commit() -> None:
    freshness = Freshness(0)

    freshness.on_leader(4, 0)

    assert not freshness.may_serve_stale(EntryId(2, 50))
    assert freshness.may_serve_stale(EntryId(4, 101)), "the first entry of term 4 follows everything committed before"
