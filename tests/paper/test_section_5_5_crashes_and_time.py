"""Raft §5.5 and §5.6: crashes, lost and repeated messages, and slow clocks."""

from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, VoteReply
from aegis_replication.log import EntryId
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    COMMANDS,
    append,
    leader,
    only,
    replica,
    replicating,
    request_vote,
    settle,
    terms_of,
    time_out,
    told,
)


def test_duplicate_append_is_idempotent() -> None:
    """§5.5: Raft RPCs are idempotent."""
    raft = replica(term=2)
    message = append(2, (1, 1), [2, 2], commit=2)

    first = told(raft, "b", message)
    second = told(raft, "b", message)

    assert terms_of(raft) == [1, 2, 2]
    assert only(first, AppendReply) == only(second, AppendReply) == [AppendReply(2, 0, 3)]


def test_duplicate_vote_request_gets_same_answer() -> None:
    """§5.5: if a server crashes after completing an RPC but before responding, it receives the same RPC again."""
    raft = replica(term=2)

    assert told(raft, "b", request_vote(3)) == told(raft, "b", request_vote(3)) == [("b", VoteReply(3, True))]


def test_crashed_follower_catches_up_after_restart() -> None:
    """§5.5: the leader retries indefinitely."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.put(b"before")
    cluster.crash("c")
    for number in range(10):
        cluster.put(b"%d" % number)

    cluster.start("c")
    cluster.pass_time(200)

    assert cluster.applied["c"] == cluster.applied["a"]


def test_acknowledged_entries_survive_crash_of_all_nodes() -> None:
    """§5.5, Figure 2: persistent state. (Term and vote in memory only once let committed entries be overwritten.)"""
    cluster = Cluster("abc")
    cluster.elect("a")
    new = [cluster.put(b"%d" % number).id for number in range(5)]
    term = cluster["a"].term
    for name in "abc":
        cluster.crash(name)

    cluster.start("c")
    cluster.pass_time(400)
    cluster.start("b")
    cluster.pass_time(1000)

    assert cluster[cluster.leader].term > term
    assert [held for held in cluster.applied[cluster.leader] if held in new] == new


def test_commit_index_starts_at_zero_after_restart() -> None:
    """Figure 2, commitIndex is volatile: a restarted node knows only its snapshot to be committed."""
    raft = replica(log=(1, 2, 2, 2))

    assert (raft.log.committed, raft.applied_to) == (0, 0)
    assert raft.take_output().committed == []


def test_restarted_candidate_does_not_vote_again_in_same_term() -> None:
    """§5.5 with Figure 2: its own vote is durable before it sends RequestVote."""
    cluster = Cluster("abcde", pre_vote=False)
    cluster.elect("a")
    cluster.isolate("a")
    cluster.pass_time(10)
    time_out(cluster["b"])
    cluster.run(1)  # the vote is written, the requests are on their way
    term = cluster["b"].term
    cluster.crash("b")
    cluster.start("b")

    sent = told(cluster["b"], "c", request_vote(term))

    assert only(sent, VoteReply) == [VoteReply(term, False)]


def test_vote_lost_in_crash_before_flush_was_never_sent() -> None:
    """§5.5: a vote is sent only once it is durable, so the node may vote again after the restart."""
    cluster = Cluster("abc")
    cluster.run()
    cluster.held_disks.add("c")
    cluster["c"].step("a", request_vote(2))
    cluster.take("c")
    assert not [message for source, _, message in cluster.said if source == "c" and isinstance(message, VoteReply)]
    cluster.crash("c")
    cluster.start("c")

    sent = told(cluster["c"], "b", request_vote(2))

    assert only(sent, VoteReply) == [VoteReply(2, True)]


def test_reordered_replies_never_commit_beyond_majority() -> None:
    """§5.5: messages come late, twice and out of order; only what is on a majority may commit."""
    raft = replicating(voters="abcde")
    start = raft.log.last_index
    for number in range(6):
        raft.propose(COMMANDS, b"%d" % number, count=1)
        settle(raft)
    replies = [AppendReply(raft.term, 0, start + count) for count in (1, 4, 2, 0)]
    replies.append(AppendReply(raft.term, 0, 0, refused=start + 5, hint=EntryId(1, 1)))

    for reply in replies:
        raft.step("b", reply)
    assert raft.log.committed == start
    for reply in replies:
        raft.step("c", reply)

    assert raft.log.committed == start + 4


def test_a_lost_append_is_sent_again() -> None:
    """§5.3, §5.5: if followers crash or run slowly, or if network packets are lost, the leader retries."""
    raft = replicating()
    new = raft.propose(COMMANDS, b"x", count=1)
    settle(raft)  # and the network loses it

    again: list[AppendEntries] = []
    for _ in range(5):
        time_out(raft)
        for target, message in settle(raft):
            if message.entries:
                again.append(message)
            raft.step(target, AppendReply(raft.term, 0, raft.log.committed))

    assert again
    assert all(message.entries == (new,) for message in again)


def test_heartbeat_reply_repeats_lost_ack() -> None:
    """§5.5: the follower reports its last entry again, so no entry needs to be resent."""
    follower = replica("b", term=2)
    told(follower, "a", append(2, (1, 1), [2, 2]))  # and its ack is lost

    sent = told(follower, "a", append(2, (1, 1)))

    assert only(sent, AppendReply) == [AppendReply(2, 0, 3)]


def test_follower_replies_while_its_flush_is_pending() -> None:
    """§5.6: otherwise the leader would consider a follower with a slow disk unreachable."""
    raft = replica("b", term=2)
    settle(raft)
    raft.step("a", append(2, (1, 1), [2], round=0))
    write = raft.take_output().write
    assert write is not None

    raft.step("a", append(2, (2, 2), [2]))
    contact = raft.take_output()

    assert contact.messages == [("a", AppendReply(2, 0, matched=1))], "no more than was durable before"


def test_leader_keeps_leadership_without_faults() -> None:
    """§5.6: as long as broadcast time << election timeout, a steady leader is maintained."""
    cluster = Cluster("abcde")
    cluster.pass_time(1000)
    first, term = cluster.leader, cluster[cluster.leader].term

    cluster.pass_time(20_000, step_ms=50)

    assert (cluster.leader, cluster[first].term) == (first, term)


def test_nothing_commits_without_a_majority() -> None:
    """§5.6: Raft must not depend on timing for safety; without a majority nothing happens, and nothing is lost."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.crash("b")
    cluster.crash("c")
    committed = cluster["a"].log.committed

    new = cluster.propose(b"x")
    cluster.pass_time(100)

    assert cluster["a"].log.committed == committed < new.index


def test_paused_leader_steps_down_before_processing_messages() -> None:
    """§5.6: a leader that was paused for an election timeout may have a successor, and its own clock shows that."""
    raft = leader(log=(1, 2))
    raft.step("b", AppendReply(raft.term, 0, 1))

    raft.tick(raft.deadline_ms + 1000)

    assert raft.role == "follower"


def test_deposed_leaders_entry_may_either_commit_or_be_lost() -> None:
    """§8: both outcomes are possible, so neither can be reported to the client."""
    for survives in (True, False):
        cluster = Cluster("abc", seed=3)
        cluster.elect("a")
        cluster.isolate("a")
        if survives:
            cluster.cuts -= {("a", "b"), ("b", "a")}
        new = cluster.propose(b"x", to="a")
        cluster.run()
        cluster.isolate("a")
        cluster.pass_time(1500)
        cluster.heal()
        cluster.pass_time(500)

        assert (new.id in cluster.applied["c"]) is survives


def test_candidate_starts_no_new_term_while_flush_is_pending() -> None:
    """§5.6: a stalled disk must not cause a series of new terms."""
    raft = replica(pre_vote=False)
    settle(raft)
    time_out(raft)
    raft.take_output()
    term = raft.term

    for _ in range(5):
        time_out(raft)

    assert raft.term == term


def test_candidate_wins_only_after_its_own_vote_is_durable() -> None:
    """Figure 2: a leader's own vote counts like any other, when it is on disk."""
    raft = replica(pre_vote=False)
    settle(raft)
    time_out(raft)
    output = raft.take_output()
    assert output.messages == [], "nobody is asked before the own vote is durable"
    raft.step("b", VoteReply(raft.term, True))
    assert raft.role == "candidate"

    assert output.write is not None
    raft.on_persisted(output.write.number)

    assert raft.is_leader
