"""Protocol-aware recovery (FAST'18, §3.5): a replica with a damaged snapshot still votes, and fetches another."""

from typing import Any

import pytest

from aegis_replication._core.consensus.messages import (
    AppendReply,
    EntriesLacked,
    EntriesWanted,
    InstallSnapshot,
    Loss,
    RequestVote,
    SnapshotReply,
    VoteReply,
)
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication.log import EntryId
from tests.support.raft_replicas import (
    COMMANDS,
    CheckedRaft,
    append,
    entry,
    leader,
    only,
    replica,
    request_vote,
    settle,
    snapshot_meta,
    time_out,
    told,
)

STATE = Loss.of_state(EntryId(2, 4))  # what the damaged replica asks for


def damaged(**arguments: Any) -> CheckedRaft:
    """Return a replica whose snapshot at entry 4 is damaged. Its log holds entries 4 to 6."""
    entries = [entry(2, index, b"%d" % index) for index in (4, 5, 6)]
    snapshot = snapshot_meta(2, 4)
    return replica(entries=entries, base=EntryId(2, 3), snapshot=snapshot, state_damage="4.snap: rotten", **arguments)


def test_replica_with_damaged_snapshot_still_votes_by_its_log() -> None:
    """§5.4.1: a vote depends on the term, the previous vote and the last entry, which are all in the log."""
    raft = damaged()

    shorter = told(raft, "b", request_vote(3, (2, 5)))
    equal = told(raft, "c", request_vote(4, (2, 6)))

    assert only(shorter, VoteReply) == [VoteReply(3, False)]
    assert only(equal, VoteReply) == [VoteReply(4, True)]


def test_replica_with_damaged_snapshot_neither_appends_nor_applies() -> None:
    """If the leader lost new entries, this replica would be their only holder, and it can't lead."""
    raft = damaged()

    sent = told(raft, "b", append(2, (2, 6), (2,), commit=7))

    assert [(each.matched, each.refused) for each in only(sent, AppendReply)] == [(0, 0)]
    assert raft.log.last == (2, 6)
    assert raft.applied_to == 4


def test_replica_with_damaged_snapshot_never_campaigns() -> None:
    raft = damaged()

    for _ in range(20):
        time_out(raft)
        assert not only(settle(raft), RequestVote)

    assert raft.role == "follower"


def test_replica_requests_replacement_snapshot_from_all_peers() -> None:
    raft = damaged()
    for peer in ("b", "c"):
        raft.on_introduction(peer, PeerInfo(1, f"{peer}.test:7481"))
    settle(raft)

    raft.tick(1.0)

    assert [(to, message) for to, message in settle(raft) if isinstance(message, EntriesWanted)] == [
        ("b", EntriesWanted((STATE,))),
        ("c", EntriesWanted((STATE,))),
    ]


@pytest.mark.parametrize("index", [4, 6, 9])
def test_leaders_snapshot_repairs_damaged_state_and_apply_resumes(index: int) -> None:
    raft = damaged()
    told(raft, "b", append(2, (2, 6), commit=6))
    meta = snapshot_meta(2, index)

    raft.step("b", InstallSnapshot(2, meta, 0, 10, b"x"))
    chunks = raft.take_output().received_chunks
    is_installed = raft.on_snapshot_installed("b", meta)
    output = raft.take_output()

    assert [chunk.meta for _, chunk in chunks] == [meta]
    assert is_installed
    assert not raft.repair.is_needed
    assert [each.index for each in output.committed] == list(range(index + 1, 7))
    assert [each.why for each in output.changes] == [
        f"received an intact copy of the damaged state from b, up to entry {index}"
    ]


def test_snapshot_older_than_damaged_one_is_rejected() -> None:
    raft = damaged()
    told(raft, "b", append(2, (2, 6), commit=6))

    raft.step("b", InstallSnapshot(2, snapshot_meta(2, 3), 0, 10, b"x"))
    output = raft.take_output()

    assert output.received_chunks == []
    assert [each.next_offset for each in only(output.messages, SnapshotReply)] == [0]
    assert raft.repair.lacks_state


def test_leader_serves_state_request_and_damaged_replica_declines() -> None:
    raft, without = leader(), damaged()

    raft.step("b", EntriesWanted((Loss.of_state(EntryId(1, 1)),)))
    output = raft.take_output()
    sent = told(without, "b", EntriesWanted((STATE,)))

    assert output.state_requests == [("b", 1)]
    assert not only(output.messages, EntriesLacked)
    assert only(sent, EntriesLacked) == [EntriesLacked((STATE,))]


@pytest.mark.parametrize(("term", "committed"), [(1, 3), (2, 0)])
def test_leader_learns_commit_index_from_followers_lost_snapshot(term: int, committed: int) -> None:
    """With the third node down, the leader can't commit an entry of its own, but needs a state that is as recent."""
    raft = leader(log=(1, 1, 1, 1))
    before = raft.log.committed

    raft.step("b", EntriesWanted((Loss.of_state(EntryId(term, 3)),)))

    assert (before, raft.log.committed) == (0, committed), "of another entry it learns nothing"
    assert raft.is_leader


def test_leader_steps_down_if_followers_lost_snapshot_holds_an_entry_that_it_has_yet_to_commit() -> None:
    """Only a later leader can have committed an entry of this term that its own leader hasn't."""
    raft = leader()
    proposed = raft.propose(COMMANDS, b"x", count=1)
    settle(raft)

    raft.step("b", EntriesWanted((Loss.of_state(proposed.id),)))

    assert (raft.role, raft.log.committed) == ("follower", proposed.index)


def test_repair_status_names_damaged_snapshot_and_awaited_peers() -> None:
    raft = damaged()

    first = [change.why for change in raft.take_output().changes]
    before = raft.repair.describe()
    told(raft, "c", EntriesLacked((STATE,)))

    assert first == ["4.snap: rotten: waiting for another member's snapshot, and starting no elections"]
    assert before == "the state up to entry 4 is damaged on this disk: waiting for b, c"
    assert raft.repair.describe() == f"{before.removesuffix('b, c')}b; c can't help"


def test_single_voter_cannot_repair_damaged_snapshot() -> None:
    alone = snapshot_meta(2, 4, voters="a")
    entries = [entry(2, 4), entry(2, 5)]

    raft = replica(entries=entries, base=EntryId(2, 3), snapshot=alone, state_damage="4.snap: rotten")

    assert raft.repair.is_unrepairable
    assert not damaged().repair.is_unrepairable
