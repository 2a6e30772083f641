"""Raft Figure 2, "Persistent state", and thesis §10.2: state must be durable before a message relies on it."""

import pytest

from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, RequestVote, VoteReply
from aegis_replication.errors import StorageError
from aegis_replication.log import EntryId, HardState
from tests.support.raft_cluster import Cluster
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
    terms_of,
    time_out,
)


def test_vote_is_sent_only_after_it_is_durable() -> None:
    """Figure 2: persistent state is updated on stable storage before responding to RPCs."""
    raft = replica(term=3)

    raft.step("b", request_vote(4))
    output = raft.take_output()
    assert output.messages == []
    assert output.write is not None
    assert output.write.hard_state == HardState(4, "b")
    raft.on_persisted(output.write.number)

    assert raft.take_output().messages == [("b", VoteReply(4, True))]


def test_vote_refusal_is_sent_only_after_term_is_durable() -> None:
    """Figure 2: the refusal contains a term, which must survive a crash."""
    raft = replica(term=3)

    raft.step("b", request_vote(9, last=(0, 0)))
    output = raft.take_output()
    assert output.messages == []
    assert output.write is not None
    raft.on_persisted(output.write.number)

    assert raft.take_output().messages == [("b", VoteReply(9, False))]


def test_request_vote_is_sent_only_after_own_vote_is_durable() -> None:
    """Figure 2: otherwise, after a crash, the candidate could vote for another node in the same term."""
    raft = replica(term=3, pre_vote=False)

    time_out(raft)
    output = raft.take_output()
    assert output.messages == []
    assert output.write is not None
    assert output.write.hard_state == HardState(4, "a")
    raft.on_persisted(output.write.number)

    assert len(only(raft.take_output().messages, RequestVote)) == 2


def test_an_ack_waits_until_its_entries_are_durable() -> None:
    """§5.3 with Figure 2: log[] is persistent state."""
    raft = replica(term=2)
    settle(raft)

    raft.step("b", append(2, (1, 1), [2, 2]))
    output = raft.take_output()
    assert output.messages == []
    assert output.write is not None
    assert [new.index for new in output.write.entries] == [2, 3]
    raft.on_persisted(output.write.number)

    assert raft.take_output().messages == [("b", AppendReply(2, 0, 3))]


def test_heartbeat_reply_does_not_acknowledge_unflushed_entries() -> None:
    """Figure 2. (An empty append was once answered with entries that the disk didn't hold yet.)"""
    raft = replica(term=2)
    settle(raft)
    raft.step("b", append(2, (1, 1), [2, 2]))
    raft.take_output()

    raft.step("b", append(2, (2, 3)))

    assert raft.take_output().messages == [("b", AppendReply(2, 0, 1))]


def test_heartbeat_is_answered_without_waiting_for_flush() -> None:
    """§5.6: a heartbeat reply promises nothing about new entries."""
    raft = replica(term=2)
    settle(raft)
    raft.step("b", append(2, (1, 1), [2]))
    raft.take_output()

    raft.step("b", append(2, (1, 1), round=3))

    assert [reply.round for reply in only(raft.take_output().messages, AppendReply)] == [3]


def test_heartbeat_reply_waits_until_new_term_is_durable() -> None:
    """Figure 2: a heartbeat reply contains a term too."""
    raft = replica(term=2)

    raft.step("b", append(5, (1, 1), round=3))
    output = raft.take_output()
    assert output.messages == []
    assert output.write is not None
    raft.on_persisted(output.write.number)

    assert raft.take_output().messages == [("b", AppendReply(5, 3, 1))]


def test_appends_flushed_together_get_one_ack() -> None:
    """Thesis §10.2.2: one flush, one ack."""
    raft = replica(term=2)
    settle(raft)
    raft.step("b", append(2, (1, 1), [2]))
    raft.step("b", append(2, (2, 2), [2]))
    raft.step("b", append(2, (2, 3), [2]))

    assert settle(raft) == [("b", AppendReply(2, 0, 4))]


def test_read_round_is_answered_before_entries_are_flushed() -> None:
    """Thesis §6.4: a read must not wait for a follower's disk."""
    raft = replica(term=2)
    settle(raft)

    raft.step("b", append(2, (1, 1), [2], round=1))
    output = raft.take_output()
    assert output.messages == [("b", AppendReply(2, 1, 1))]
    assert output.write is not None
    raft.on_persisted(output.write.number)

    assert raft.take_output().messages == [("b", AppendReply(2, 1, 2))]


def test_already_durable_entry_is_acknowledged_immediately() -> None:
    """§5.5: a repeated append needs no second flush."""
    raft = replica(term=2, log=(1, 2))
    settle(raft)

    raft.step("b", append(2, (1, 1), [2]))
    output = raft.take_output()

    assert output.messages == [("b", AppendReply(2, 0, 2))]
    assert output.write is None


def test_each_ack_covers_only_completed_writes() -> None:
    """Thesis §10.2.1: two writes are in progress, and they finish one after the other."""
    raft = replica(term=2)
    settle(raft)
    raft.step("b", append(2, (1, 1), [2]))
    first = raft.take_output().write
    raft.step("b", append(2, (2, 2), [2]))
    second = raft.take_output().write
    assert first is not None
    assert second is not None

    raft.on_persisted(first.number)
    assert raft.take_output().messages == [("b", AppendReply(2, 0, 2))]
    raft.on_persisted(second.number)
    assert raft.take_output().messages == [("b", AppendReply(2, 0, 3))]


def test_pending_ack_to_old_leader_is_dropped_on_leader_change() -> None:
    """§5.3: the new leader may replace these entries, whatever the disk reports afterwards."""
    raft = replica(term=2)
    settle(raft)
    raft.step("b", append(2, (1, 1), [2, 2]))
    write = raft.take_output().write
    assert write is not None

    raft.step("c", append(3, (1, 1)))
    raft.on_persisted(write.number)

    replies = [(target, reply) for target, reply in settle(raft) if isinstance(reply, AppendReply)]
    assert replies == [("c", AppendReply(3, 0, 1))]


def test_pending_ack_is_dropped_after_vote_in_later_term() -> None:
    """§5.4: a voter that helped to elect a node without these entries must not help to commit them afterwards."""
    raft = replica(term=2, log=(1,))
    settle(raft)
    raft.step("b", append(2, (1, 1), [2]))
    write = raft.take_output().write
    assert write is not None
    raft.tick(150)
    raft.step("c", request_vote(3, last=(2, 9)))

    raft.on_persisted(write.number)

    assert only(settle(raft), AppendReply) == []


def test_stale_flush_completion_does_not_make_rewritten_entry_durable() -> None:
    """Three leaders write the same indexes while flushes finish late. Each completion covers only its own entries."""
    raft = replica("a", term=1, voters="abcd")
    settle(raft)
    raft.step("b", append(2, (1, 1), [2, 2]))
    one = raft.take_output().write
    raft.step("c", append(3, (1, 1), [3]))
    two = raft.take_output().write
    raft.step("d", append(4, (1, 1), [4, 4]))
    three = raft.take_output().write
    assert one is not None
    assert two is not None
    assert three is not None

    raft.on_persisted(one.number)
    assert raft.log.durable == 1
    raft.on_persisted(two.number)
    assert raft.log.durable == 1
    raft.on_persisted(three.number)

    assert raft.log.durable == 3
    assert terms_of(raft) == [1, 4, 4]
    assert only(raft.take_output().messages, AppendReply)[-1] == AppendReply(4, 0, 3)


def test_flush_completion_covers_all_earlier_writes() -> None:
    raft = replica(term=2)
    settle(raft)
    raft.step("b", append(2, (1, 1), [2]))
    raft.take_output()
    raft.step("b", append(2, (2, 2), [2]))
    second = raft.take_output().write
    assert second is not None

    raft.on_persisted(second.number)

    assert raft.log.durable == 3


def test_committed_entry_is_applied_only_once_locally_durable() -> None:
    """After a crash, a state must not be ahead of its own log, even if a majority of other nodes has the entry."""
    raft = replica(term=2)
    settle(raft)
    raft.step("b", append(2, (1, 1), [2], commit=2))
    output = raft.take_output()
    assert raft.log.committed == 2
    assert [held.index for held in output.committed] == [1]
    assert output.write is not None

    raft.on_persisted(output.write.number)

    assert [held.index for held in raft.take_output().committed] == [2]


def test_single_voter_commits_only_after_flush() -> None:
    """Its own disk is the majority. (A single node once acknowledged before its flush.)"""
    raft = leader(voters="a")
    new = raft.propose(COMMANDS, b"x", count=1)
    output = raft.take_output()
    assert output.committed == []
    assert output.write is not None

    raft.on_persisted(output.write.number)

    assert raft.take_output().committed == [new]


def test_term_and_entries_are_written_together() -> None:
    """Figure 2: otherwise the disk could hold an entry from a term later than its stored current term."""
    raft = replica(term=2)

    raft.step("b", append(5, (1, 1), [5]))
    write = raft.take_output().write

    assert write is not None
    assert write.hard_state == HardState(5, None)
    assert [new.id for new in write.entries] == [(5, 2)]


def test_messages_that_change_no_persistent_state_cause_no_write() -> None:
    """Heartbeats, commit updates, pre-votes and repeated appends need no flush."""
    raft = replica(term=2, log=(1, 2))
    settle(raft)

    for message in (append(2, (2, 2)), append(2, (2, 2), commit=2), append(2, (1, 1), [2]), request_vote(3, pre=True)):
        raft.step("b", message)

    assert raft.take_output().write is None


def test_write_numbers_are_consecutive() -> None:
    """The host names a write by its number when it reports it as durable."""
    raft = leader(voters="a")
    numbers = []

    for number in range(3):
        raft.propose(COMMANDS, b"%d" % number, count=1)
        write = raft.take_output().write
        assert write is not None
        numbers.append(write.number)
        raft.on_persisted(write.number)

    assert numbers == list(range(numbers[0], numbers[0] + 3))


def test_a_replaced_tail_is_written_from_its_first_new_entry() -> None:
    """A write replaces whatever it finds at its first index and behind it, so a crash leaves no hole."""
    raft = replica(term=4, log=(1, 2, 2, 2))
    settle(raft)

    raft.step("b", append(4, (2, 2), [4]))
    write = raft.take_output().write

    assert write is not None
    assert [new.id for new in write.entries] == [(4, 3)]


def test_truncated_entries_do_not_reappear_after_restart() -> None:
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.isolate("a")
    for number in range(3):
        cluster.propose(b"lost %d" % number, to="a")
        cluster.run()
    cluster.pass_time(1000)
    cluster.heal()
    cluster.put(b"kept")
    cluster.pass_time(300)
    before = terms_of(cluster["a"])
    cluster.crash("a")
    cluster.start("a")

    assert terms_of(cluster["a"]) == before
    assert cluster["a"].log.last == cluster[cluster.leader].log.last


def test_commit_index_after_restart_does_not_exceed_durable_log() -> None:
    """Figure 2, commitIndex is volatile: it may lag, but is never too high."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.held_disks.add("c")
    for number in range(3):
        cluster.put(b"%d" % number)
    cluster.crash("c")
    cluster.start("c")

    assert cluster["c"].log.committed <= cluster["c"].log.durable == cluster["c"].log.last_index


def test_startup_fails_if_log_term_exceeds_current_term() -> None:
    """Figure 2: currentTerm is written with or before the entries, so such a disk has lost data."""
    with pytest.raises(StorageError, match="term"):
        replica(log=(1, 5), term=3)


def test_startup_fails_if_compacted_log_has_no_snapshot() -> None:
    """§7: the entries before the log's start are lost."""
    with pytest.raises(StorageError, match="no snapshot"):
        replica(entries=[entry(2, 9)], base=EntryId(2, 8))


def test_startup_fails_on_gap_between_snapshot_and_log() -> None:
    """§7: the missing entries must not be skipped."""
    with pytest.raises(StorageError, match="ends at 5, lacks"):
        replica(entries=[entry(2, 9)], base=EntryId(2, 8), snapshot=snapshot_meta(2, 5))


def test_commit_needs_majority_on_disk_not_in_memory() -> None:
    """§5.3: while two of three disks stall, nothing commits, although all three nodes have the entry in memory."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.held_disks |= {"b", "c"}
    committed = cluster["a"].log.committed

    new = cluster.put(b"x")

    assert [cluster[name].log.last_index for name in "abc"] == [new.index] * 3
    assert cluster["a"].log.committed == committed

    cluster.finish_writes("b")
    cluster.run()
    assert cluster["a"].log.committed == new.index


def test_leader_sends_appends_before_its_own_flush() -> None:
    """Thesis §10.2.1: the leader can write to its disk in parallel with replicating to the followers."""
    raft = replicating()
    raft.propose(COMMANDS, b"x", count=1)

    output = raft.take_output()

    assert output.write is not None
    assert len([message for message in only(output.messages, AppendEntries) if message.entries]) == 2


def test_vote_compares_unflushed_entries_and_waits_for_their_flush() -> None:
    """§5.4.1: entries that are still being written count in the comparison, and are durable before the reply."""
    raft = replica(term=2, log=(1,))
    settle(raft)
    raft.step("b", append(2, (1, 1), [2, 2]))
    first = raft.take_output().write
    assert first is not None
    raft.tick(150)

    raft.step("c", request_vote(3, last=(2, 2)))
    second = raft.take_output()
    assert second.messages == []
    assert second.write is not None
    raft.on_persisted(first.number)
    assert raft.take_output().messages == []
    raft.on_persisted(second.write.number)

    assert raft.take_output().messages == [("c", VoteReply(3, False))]
