"""Raft §5.3 and Figure 2, AppendEntries: log replication."""

import pytest

from aegis_replication._core.consensus.messages import AppendEntries, AppendReply
from aegis_replication._core.consensus.progress import REPLICATE
from aegis_replication.errors import NotLeader
from aegis_replication.log import NOTHING, EntryId
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    COMMANDS,
    NO_OP,
    append,
    converse,
    elected,
    leader,
    log_of,
    only,
    replica,
    replicating,
    settle,
    terms_of,
    time_out,
    told,
)


def test_a_leader_appends_a_command_and_sends_it_to_all() -> None:
    """§5.3: appends the command to its log as a new entry, then issues AppendEntries in parallel to each server."""
    raft = replicating()
    last = raft.log.last

    new = raft.propose(COMMANDS, b"x", count=1)
    output = raft.take_output()

    assert raft.log.last == new.id == (raft.term, last.index + 1)
    expected = AppendEntries(raft.term, last, raft.log.committed, 0, (new,))
    assert output.messages == [("b", expected), ("c", expected)]
    assert output.write is not None
    assert output.write.entries == (new,), "disk and network work at the same time (thesis §10.2.1)"


def test_consecutive_proposals_are_batched_into_one_append() -> None:
    """Thesis §10.2.2: batching."""
    raft = replicating()

    new = tuple(raft.propose(COMMANDS, b"%d" % number, count=1) for number in range(5))
    sent = raft.take_output().messages

    assert [message.entries for message in only(sent, AppendEntries)] == [new, new]


def test_only_leader_accepts_proposals() -> None:
    """§5.1, §8: any other node tells the client which node leads, if it knows."""
    raft = replica(term=2)
    with pytest.raises(NotLeader, match="without a leader"):
        raft.propose(COMMANDS, b"x")

    raft.step("b", append(2))

    with pytest.raises(NotLeader, match="led by b"):
        raft.propose(COMMANDS, b"x")


def test_an_entry_is_committed_once_a_majority_holds_it_durably() -> None:
    """§5.3: a log entry is committed once the leader that created the entry has replicated it on a majority."""
    raft = replicating(voters="abcde")
    new = raft.propose(COMMANDS, b"x", count=1)
    settle(raft)
    raft.step("b", AppendReply(raft.term, 0, new.index))
    assert raft.log.committed == new.index - 1

    raft.step("c", AppendReply(raft.term, 0, new.index))

    assert raft.log.committed == new.index


def test_a_leader_counts_itself_only_once_its_own_disk_holds_the_entry() -> None:
    """Thesis §10.2.1: it may commit an entry before it has written it, but then with a majority of others."""
    raft = replicating()
    new = raft.propose(COMMANDS, b"x", count=1)
    write = raft.take_output().write
    assert write is not None
    raft.step("b", AppendReply(raft.term, 0, new.index))
    assert raft.log.committed == new.index - 1

    raft.on_persisted(write.number)

    assert raft.log.committed == new.index


def test_followers_can_commit_entry_before_leader_flushes_it() -> None:
    """Thesis §10.2.1; the leader itself applies it only when its own disk has it."""
    raft = replicating()
    new = raft.propose(COMMANDS, b"x", count=1)
    write = raft.take_output().write
    assert write is not None
    for peer in "bc":
        raft.step(peer, AppendReply(raft.term, 0, new.index))
    assert raft.log.committed == new.index
    assert raft.take_output().committed == []

    raft.on_persisted(write.number)

    assert raft.take_output().committed == [new]


def test_committing_an_entry_commits_all_before_it() -> None:
    """§5.3: this also commits all preceding entries in the leader's log, including entries of previous leaders."""
    raft = leader(log=(1, 2, 3))

    raft.step("b", AppendReply(raft.term, 0, 4))

    assert raft.log.committed == 4
    assert [held.index for held in raft.take_output().committed] == [1, 2, 3, 4]


def test_entries_are_applied_in_order_and_once() -> None:
    """§5.3: applies committed entries to its local state machine (in log order)."""
    raft = replica(term=2, log=(1, 2, 2, 2))
    raft.step("b", append(2, (2, 4), commit=2))
    first = raft.take_output().committed
    raft.step("b", append(2, (2, 4), commit=4))
    raft.step("b", append(2, (2, 4), commit=4))

    second = raft.take_output().committed

    assert [held.index for held in first + second] == [1, 2, 3, 4]


def test_every_append_carries_leaders_commit_index() -> None:
    """§5.3: the leader includes the highest index it knows to be committed, so that the others eventually find out."""
    raft = replicating()
    time_out(raft)

    beats = only(settle(raft), AppendEntries)

    assert [beat.commit for beat in beats] == [raft.log.committed] * 2


def test_follower_rejects_append_when_previous_entry_does_not_match() -> None:
    """Figure 2, AppendEntries 2: reply false if log doesn't contain an entry at prevLogIndex matching prevLogTerm."""
    raft = replica(term=3, log=(1, 2))

    too_far = told(raft, "b", append(3, (3, 5), [3]))
    other_term = told(raft, "b", append(3, (3, 2), [3]))

    assert only(too_far, AppendReply) == [AppendReply(3, 0, 0, refused=5, hint=EntryId(2, 2))]
    assert only(other_term, AppendReply) == [AppendReply(3, 0, 0, refused=2, hint=EntryId(2, 2))]
    assert raft.log.last == (2, 2)


def test_conflicting_entry_and_all_following_are_replaced() -> None:
    """Figure 2, AppendEntries 3: delete the existing entry and all that follow it."""
    raft = replica(term=4, log=(1, 2, 2, 2))

    told(raft, "b", append(4, (1, 1), [4]))

    assert terms_of(raft) == [1, 4]


def test_new_entries_are_appended() -> None:
    """Figure 2, AppendEntries 4: append any new entries not already in the log."""
    raft = replica(term=2, log=(1, 2))

    sent = told(raft, "b", append(2, (2, 2), [2, 2]))

    assert terms_of(raft) == [1, 2, 2, 2]
    assert only(sent, AppendReply) == [AppendReply(2, 0, 4)]


@pytest.mark.parametrize(
    ("previous", "terms"),
    [((1, 1), []), ((1, 1), [2]), ((1, 1), [2, 2]), ((0, 0), [1, 2]), ((2, 3), []), ((2, 4), [])],
)
def test_stale_or_duplicate_append_does_not_truncate_log(previous: tuple[int, int], terms: list[int]) -> None:
    """Figure 2, AppendEntries 3: the log is truncated only *if an existing entry conflicts*."""
    entries = log_of(1, 2, 2, 2)
    raft = replica(term=2, entries=entries)
    message = append(2, previous, terms)
    if previous == (0, 0):
        message = AppendEntries(2, NOTHING, 0, 0, tuple(entries[:2]))

    told(raft, "b", message)

    assert terms_of(raft) == [1, 2, 2, 2]


def test_follower_commit_index_is_capped_at_last_new_entry() -> None:
    """Figure 2, AppendEntries 5: min(leaderCommit, index of last new entry). Later entries may be stale."""
    raft = replica(term=3, log=(1, 2, 2, 2))

    raft.step("b", append(3, (2, 2), commit=4))

    assert raft.log.committed == 2


def test_follower_commit_index_never_decreases() -> None:
    """Figure 2, commitIndex: increases monotonically; a new leader may know less of it than its followers."""
    raft = replica(term=3, log=(1, 2, 2))
    raft.step("b", append(3, (2, 3), commit=3))

    raft.step("b", append(3, (2, 3), commit=1))
    raft.step("c", append(4, (2, 3), commit=0))

    assert raft.log.committed == 3


def test_committed_entries_are_never_overwritten() -> None:
    """Figure 3, State Machine Safety: such an append is dropped and logged, and the node keeps running."""
    raft = replica(term=3, log=(1, 2, 2))
    raft.step("b", append(3, (2, 3), commit=3))
    raft.take_output()

    sent = told(raft, "c", append(4, (1, 1), [4, 4]))

    assert sent == []
    assert terms_of(raft) == [1, 2, 2]
    assert raft.dropped == 1


def test_new_leader_initializes_next_index_after_its_last_entry() -> None:
    """§5.3: when a leader first comes to power, nextIndex is the index just after the last one in its log."""
    raft = elected(log=(1, 2, 3))

    sent = only(raft.take_output().messages, AppendEntries)

    assert [message.previous for message in sent] == [EntryId(3, 3), EntryId(3, 3)]


def test_leader_backs_up_next_index_until_logs_match() -> None:
    """Figure 2, Leaders: if AppendEntries fails because of log inconsistency: decrement nextIndex and retry."""
    cluster = Cluster("abc")
    cluster.elect("a")
    for _ in range(5):
        cluster.put()
    cluster.isolate("c")
    for _ in range(5):
        cluster.put()
    cluster.heal()

    cluster.pass_time(200)

    assert cluster["c"].log.last == cluster["a"].log.last
    assert cluster.applied["c"] == cluster.applied["a"]


# Figure 7 of the paper: the leader's log is 1 1 1 4 4 5 5 6 6 6, and followers (a) to (f) may look like this.
FIGURE_7 = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


@pytest.mark.parametrize("follower", sorted(FIGURE_7))
def test_the_logs_of_figure_7_are_repaired(follower: str) -> None:
    """Figure 7: a follower may be missing entries, may have extra uncommitted entries, or both."""
    one = elected("l", voters="lmx", entries=log_of(1, 1, 1, 4, 4, 5, 5, 6, 6, 6, voters="lmx"), term=7)
    other = replica("m", voters="lmx", entries=log_of(*FIGURE_7[follower], voters="lmx"), term=7)

    appends = converse(one, other)

    assert terms_of(other) == [1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 8]
    assert appends <= 6, "one a term that has to be skipped"


def test_log_backtracking_skips_a_whole_term_per_append() -> None:
    """§5.3: one AppendEntries RPC for each *term* with conflicting entries, rather than one for each entry."""
    count = 100_000
    mine = log_of(*[1] + [2] * 10 + [5] * 10, voters="lmx")
    theirs = [*mine[:11]]
    theirs += append(3, (2, 11), [3] * count).entries
    theirs += append(4, (3, 11 + count), [4] * count).entries
    one = elected("l", voters="lmx", entries=mine, term=6)
    other = replica("m", voters="lmx", entries=theirs, term=6)

    appends = converse(one, other)

    assert appends <= 6
    assert terms_of(other) == [1] + [2] * 10 + [5] * 10 + [7]


def test_rejection_hint_does_not_advance_match_index() -> None:
    """Figure 2, matchIndex: known to be replicated. A hint only says where the logs might match."""
    raft = leader(log=(1, 2, 2, 2))

    raft.step("b", AppendReply(raft.term, 0, 0, refused=4, hint=EntryId(2, 4)))
    raft.step("c", AppendReply(raft.term, 0, 0, refused=4, hint=EntryId(2, 4)))

    progress = raft.current_role.replication.progress  # type: ignore[attr-defined]
    assert (progress["b"].match, progress["c"].match) == (0, 0)
    assert raft.log.committed == 0


def test_stale_ack_does_not_decrease_match_index() -> None:
    """Figure 2, matchIndex: increases monotonically, in whatever order acks arrive."""
    raft = replicating()
    for number in range(4):
        raft.propose(COMMANDS, b"%d" % number, count=1)
        settle(raft)
    last = raft.log.last_index
    raft.step("b", AppendReply(raft.term, 0, last))

    raft.step("b", AppendReply(raft.term, 0, last - 3))
    raft.step("b", AppendReply(raft.term, 0, last - 1))

    assert raft.current_role.replication.progress["b"].match == last  # type: ignore[attr-defined]


def test_stale_rejection_does_not_reset_follower_progress() -> None:
    """§5.3: a delayed rejection of an index that has matched since is ignored."""
    raft = replicating()
    matched = raft.log.last_index

    raft.step("b", AppendReply(raft.term, 0, 0, refused=matched, hint=EntryId(1, 1)))

    progress = raft.current_role.replication.progress["b"]  # type: ignore[attr-defined]
    assert (progress.match, progress.next, progress.mode) == (matched, matched + 1, REPLICATE)


def test_an_ack_beyond_the_leaders_own_log_is_dropped() -> None:
    """Figure 2, matchIndex: bounded by what the leader has; a follower can't hold more of its log than itself."""
    raft = replicating()

    raft.step("b", AppendReply(raft.term, 0, raft.log.last_index + 5))

    assert raft.dropped == 1
    assert raft.log.committed == raft.log.last_index


def test_follower_acknowledges_only_entries_covered_by_request() -> None:
    """Figure 2: a follower's own last entries may be another leader's; acknowledging them would commit them."""
    raft = replica(term=5, log=(1, 2, 2, 2, 2))

    sent = told(raft, "b", append(5, (2, 2)))

    assert only(sent, AppendReply) == [AppendReply(5, 0, 2)]


def test_heartbeat_uses_match_index_as_previous_entry() -> None:
    """Figure 2, Leaders: a heartbeat may overtake entries in flight, and must not be rejected for that."""
    raft = replicating()
    matched = raft.log.last
    for number in range(3):
        raft.propose(COMMANDS, b"%d" % number, count=1)
    settle(raft)
    time_out(raft)

    beats = [message for message in only(settle(raft), AppendEntries) if not message.entries]

    assert [beat.previous for beat in beats] == [matched, matched]


def test_leader_never_overwrites_its_own_entries() -> None:
    """Figure 3, Leader Append-Only: a leader never overwrites or deletes entries in its log."""
    raft = leader(log=(1, 2, 2))
    before = terms_of(raft)

    for message in (append(raft.term, (1, 1), [1]), append(raft.term - 1, (1, 1), [1])):
        raft.step("b", message)

    assert terms_of(raft) == before


def test_entries_are_byte_identical_on_all_nodes() -> None:
    """Figure 3, Log Matching: an entry is made once, by its leader, and copied."""
    cluster = Cluster("abc")
    cluster.elect("b")
    cluster.put(b"one")
    cluster.put(b"two")

    frames = {
        name: [held.frame for held in raft.log.slice(1, raft.log.last_index + 1)]
        for name, raft in cluster.rafts.items()
    }

    assert frames["a"] == frames["b"] == frames["c"]
    assert cluster["a"].log.last_index == 4, "configuration, no-op and two commands"


def test_entry_timestamps_strictly_increase() -> None:
    """Replicas use timestamps as their clock. If it stopped or went back, keys would expire twice or never."""
    raft = leader(log=(1, 1))

    stamps = [raft.propose(NO_OP, b"", stamp=stamp).stamp for stamp in (5, 100, 3, 0, 101, 500)]

    assert stamps == [5, 100, 101, 102, 103, 500]
