"""Raft §8; thesis §6.4: linearizable reads on the leader without writing to the log."""

import pytest

from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, ReadIndex
from aegis_replication._core.consensus.reads import ReadQueue
from aegis_replication.errors import NotLeader
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    COMMANDS,
    CheckedRaft,
    append,
    leader,
    only,
    replica,
    replicating,
    settle,
    time_out,
)


def test_read_waits_for_majority_to_confirm_leadership() -> None:
    """§8: a leader must check whether it has been deposed before processing a read-only request."""
    raft = replicating(voters="abcde")

    ticket = raft.read()
    rounds = only(settle(raft), AppendEntries)
    assert {message.round for message in rounds} == {1}
    raft.step("b", AppendReply(raft.term, 1))
    assert raft.take_output().reads == []
    raft.step("c", AppendReply(raft.term, 1))

    assert raft.take_output().reads == [(ticket, raft.log.committed)]


def confirmed_by(responder: str) -> CheckedRaft:
    """Return a leader of a, b and c whose first read `responder` has confirmed."""
    raft = replicating()
    raft.read()
    settle(raft)
    raft.step(responder, AppendReply(raft.term, 1))
    assert raft.take_output().reads
    return raft


def asked(raft: CheckedRaft) -> set[str]:
    """Return the targets of the leader's next messages."""
    return {target for target, _ in raft.take_output().messages}


def test_later_read_rounds_go_only_to_fastest_majority() -> None:
    """Thesis §6.4: the acknowledgements of a majority suffice."""
    raft = confirmed_by("c")
    raft.step("b", AppendReply(raft.term, 1))

    ticket = raft.read()

    assert asked(raft) == {"c"}
    raft.step("c", AppendReply(raft.term, 2))
    assert raft.take_output().reads == [(ticket, raft.log.committed)]


def test_silent_follower_delays_reads_only_until_next_heartbeat() -> None:
    """Thesis §6.4: any majority may confirm a round."""
    raft = confirmed_by("c")
    ticket = raft.read()
    assert asked(raft) == {"c"}

    raft.tick(raft.deadline_ms)

    assert asked(raft) == {"b", "c"}
    raft.step("b", AppendReply(raft.term, 2))
    assert raft.take_output().reads == [(ticket, raft.log.committed)]
    raft.read()
    assert asked(raft) == {"b"}


def test_read_round_is_resent_when_follower_disconnects() -> None:
    """Thesis §6.4: any majority may confirm a round."""
    raft = confirmed_by("c")
    ticket = raft.read()
    assert asked(raft) == {"c"}

    raft.on_peer_disconnected("c")

    assert "b" in asked(raft)
    raft.step("b", AppendReply(raft.term, 2))
    assert raft.take_output().reads == [(ticket, raft.log.committed)]


def test_follower_read_triggers_round_to_all_peers() -> None:
    """Thesis §6.4: the follower needs the commit index, which the round carries."""
    raft = confirmed_by("c")

    raft.step("b", ReadIndex(raft.term, 7))

    assert asked(raft) == {"b", "c"}


def test_reply_to_earlier_round_does_not_confirm_read() -> None:
    """Thesis §6.4: the reply may predate the read, and leadership may have changed since."""
    raft = replicating()
    raft.read()
    settle(raft)

    raft.step("b", AppendReply(raft.term, 0))

    assert raft.take_output().reads == []


def test_reply_to_unsent_round_is_dropped() -> None:
    """No correct peer sends such a reply."""
    raft = replicating()
    raft.read()
    settle(raft)

    raft.step("b", AppendReply(raft.term, 99))

    assert raft.take_output().reads == []
    assert raft.dropped == 1


def test_read_round_numbers_strictly_increase() -> None:
    """Thesis §6.4: the answers to one read's round must not be taken for another's."""
    raft = replicating()
    rounds = []

    for _ in range(5):
        raft.read()
        rounds.append({message.round for message in only(settle(raft), AppendEntries)})

    assert rounds == [{1}, {2}, {3}, {4}, {5}]


def test_duplicate_replies_do_not_confirm_newer_read() -> None:
    """Thesis §6.4. (Late answers to a round sent twice once confirmed a read that came after the pause.)"""
    raft = replicating()
    raft.read()
    settle(raft)
    raft.step("b", AppendReply(raft.term, 1))
    settle(raft)

    newer = raft.read()
    settle(raft)
    raft.step("b", AppendReply(raft.term, 1))
    raft.step("c", AppendReply(raft.term, 1))

    assert raft.take_output().reads == []
    raft.step("c", AppendReply(raft.term, 2))
    assert raft.take_output().reads == [(newer, raft.log.committed)]


def test_one_heartbeat_round_confirms_all_pending_reads() -> None:
    """Thesis §6.4: the leader can amortize the cost by accumulating read-only queries."""
    raft = replicating()
    tickets = [raft.read() for _ in range(10)]

    sent = only(settle(raft), AppendEntries)
    raft.step("b", AppendReply(raft.term, 1))

    assert len(sent) == 2
    assert [ticket for ticket, _ in raft.take_output().reads] == tickets


def test_read_round_piggybacks_on_append_with_entries() -> None:
    """Thesis §6.4: a round is any AppendEntries."""
    raft = replicating()
    raft.read()
    raft.propose(COMMANDS, b"x", count=1)

    sent = only(settle(raft), AppendEntries)

    assert [(message.round, len(message.entries)) for message in sent] == [(1, 1), (1, 1)]


def test_read_round_is_sent_even_when_inflight_window_is_full() -> None:
    """Thesis §6.4: reads don't wait for a slow transfer."""
    raft = replicating(append_bytes_max=10, inflight_bytes_max=10)
    raft.propose(COMMANDS, b"x" * 100, count=1)
    settle(raft)
    raft.propose(COMMANDS, b"x" * 100, count=1)
    raft.read()

    sent = only(settle(raft), AppendEntries)

    assert [(message.round, message.entries) for message in sent] == [(1, ()), (1, ())]


def test_reads_wait_for_the_first_commit_of_the_leaders_own_term() -> None:
    """§8: a leader doesn't know which entries are committed until its no-op is. (Reads were once answered before.)"""
    raft = leader(log=(1, 2))
    ticket = raft.read()
    for peer in "bc":
        raft.step(peer, AppendReply(raft.term, 0))
    time_out(raft)
    assert {message.round for message in only(settle(raft), AppendEntries)} == {0}, "not even asked yet"

    raft.step("b", AppendReply(raft.term, 0, raft.log.last_index))
    settle(raft)
    raft.step("b", AppendReply(raft.term, 1, raft.log.last_index))

    assert raft.take_output().reads == [(ticket, raft.log.last_index)]


def test_read_index_covers_all_previously_committed_entries() -> None:
    """Thesis §6.4: readIndex = commitIndex, once the leader's own term has committed."""
    raft = replicating()
    new = raft.propose(COMMANDS, b"x", count=1)
    settle(raft)
    raft.step("b", AppendReply(raft.term, 0, new.index))

    raft.read()
    settle(raft)
    raft.step("b", AppendReply(raft.term, 1, new.index))

    assert raft.take_output().reads[0][1] == new.index


def test_a_single_voter_confirms_its_reads_itself() -> None:
    """Thesis §6.4: its majority is itself."""
    raft = leader(voters="a")

    ticket = raft.read()

    assert raft.take_output().reads == [(ticket, raft.log.committed)]


def test_learner_replies_do_not_confirm_reads() -> None:
    """Thesis §4.2.1: learners don't count towards a majority."""
    raft = replicating(voters="abc", learners="xy")
    raft.read()
    settle(raft)

    for peer in "xy":
        raft.step(peer, AppendReply(raft.term, 1))

    assert raft.take_output().reads == []


def test_read_on_follower_raises_not_leader() -> None:
    """§8."""
    raft = replica(term=2)
    raft.step("b", append(2))

    with pytest.raises(NotLeader, match="led by b"):
        raft.read()


def test_deposed_leader_drops_and_reports_pending_reads() -> None:
    """§8: waiting clients must be told to retry elsewhere."""
    raft = replicating()
    raft.read()
    settle(raft)
    raft.read()

    raft.step("b", append(raft.term + 1))
    output = raft.take_output()

    assert output.reads == []
    assert "2 waiting reads dropped" in output.changes[-1].why


def test_read_tickets_are_unique_across_terms() -> None:
    """A read that was dropped and one that is served must not be confused."""
    cluster = Cluster("abc")
    cluster.elect("a")
    first = cluster["a"].read()
    cluster.isolate("a")
    cluster.pass_time(1000)
    cluster.heal()
    cluster.pass_time(100)
    cluster.isolate(cluster.leader)
    cluster.pass_time(1000)
    if cluster.leader != "a":
        cluster.heal()
        cluster.pass_time(100)
        cluster.elect("a")

    assert not cluster.reads["a"]
    if cluster["a"].is_leader:
        assert cluster["a"].read() > first


def test_a_leader_in_a_minority_answers_no_read() -> None:
    """§8: another leader may have committed something newer. (A read was once answered before its round.)"""
    cluster = Cluster("abcde")
    cluster.elect("a")
    for other in "cde":
        cluster.cut("a", other)
        cluster.cut("b", other)
    cluster["a"].read()

    cluster.pass_time(2000)

    assert cluster.reads["a"] == []
    assert cluster.leader in "cde"


def test_a_heartbeat_repeats_a_round_that_was_lost() -> None:
    """§5.5: the message may be lost; the next heartbeat asks the same."""
    raft = replicating()
    raft.read()
    settle(raft)
    time_out(raft)

    assert {message.round for message in only(settle(raft), AppendEntries)} == {1}


def test_follower_echoes_highest_read_round_of_current_term() -> None:
    """Thesis §6.4: acks are matched to term and round; a new leader counts its rounds anew."""
    raft = replica(term=2)
    raft.step("b", append(2, round=7))
    raft.step("b", append(2, round=3))
    raft.step("c", append(3, round=1))

    replies = only(settle(raft), AppendReply)

    assert [(reply.term, reply.round) for reply in replies] == [(2, 7), (2, 7), (3, 1)]


def test_read_queue_confirms_reads_in_order() -> None:
    """Thesis §6.4."""
    queue = ReadQueue()
    queue.add(1)
    queue.add(2)
    queue.start(1, 10)
    queue.add(3)
    queue.start(2, 12)
    queue.add(4)
    assert len(queue) == 4
    assert queue.is_confirming

    assert queue.confirm(0) == []
    assert queue.confirm(2) == [(1, 10), (2, 10), (3, 12)]

    assert queue.waiting == [4]
    assert not queue.is_confirming
