"""Raft §7: sending a snapshot to a follower that needs compacted entries."""

from aegis_replication._core.consensus.leader import Leader
from aegis_replication._core.consensus.messages import AppendReply, InstallSnapshot, SnapshotReply
from aegis_replication._core.consensus.progress import PROBE, REPLICATE, SNAPSHOT, Progress
from aegis_replication._core.consensus.raft import Raft
from aegis_replication.log import Entry, EntryId, SnapshotMeta
from tests.support.raft_cluster import Cluster
from tests.support.raft_replicas import (
    COMMANDS,
    elected,
    entry,
    replica,
    replicating,
    settle,
    snapshot_meta,
    time_out,
    told,
)


def progress_of(raft: Raft, peer: str) -> Progress:
    role = raft.current_role
    assert isinstance(role, Leader)
    return role.replication.progress[peer]


def compacted(*, last: int = 30, keep_from: int = 21) -> tuple[list[Entry], EntryId, SnapshotMeta]:
    """Return a log of term 2 up to `last`, with a snapshot at 20 and the entries from `keep_from` on."""
    entries = [entry(2, index) for index in range(keep_from, last + 1)]
    return entries, EntryId(2, keep_from - 1), snapshot_meta(2, 20)


def behind() -> Raft:
    """Return a leader with a snapshot at 20, whose follower b has only the first entry."""
    entries, base, meta = compacted()
    raft = elected(entries=entries, base=base, snapshot=meta)
    settle(raft)
    raft.step("b", AppendReply(raft.term, 0, 0, refused=30, hint=EntryId(1, 1)))
    return raft


def test_a_follower_that_lacks_discarded_entries_needs_the_snapshot() -> None:
    """§7: the leader uses InstallSnapshot to send snapshots to followers that are too far behind."""
    raft = behind()

    outputs = [raft.take_output(), raft.take_output()]

    assert [output.snapshot_targets for output in outputs] == [["b"], []], "named once"
    assert progress_of(raft, "b").mode is SNAPSHOT


def test_follower_conflicting_before_leaders_log_start_needs_snapshot() -> None:
    """§7: the follower's log is longer but of another term, so backtracking would never find a match."""
    entries, base, meta = compacted()
    raft = elected(entries=entries, base=base, snapshot=meta, term=8)
    other = replica("b", log=(1,) * 40, term=8)
    for _ in range(6):
        for target, message in settle(raft):
            for _, reply in told(other, "a", message) if target == "b" else ():
                raft.step("b", reply)

    assert progress_of(raft, "b").mode is SNAPSHOT


def test_follower_receiving_snapshot_gets_heartbeats_but_no_entries() -> None:
    """§7: it couldn't use the entries. Heartbeats keep it from starting an election."""
    raft = behind()
    settle(raft)
    raft.propose(COMMANDS, b"x", count=1)
    time_out(raft)

    sent = [message for target, message in settle(raft) if target == "b"]

    assert [message.entries for message in sent] == [()]


def test_chunk_ack_triggers_read_of_next_chunk() -> None:
    """Figure 13: chunks are sent in order."""
    raft = sending_a_snapshot()

    raft.step("b", SnapshotReply(raft.term, EntryId(2, 20), next_offset=7))

    assert raft.take_output().chunk_replies == [("b", SnapshotReply(raft.term, EntryId(2, 20), next_offset=7))]


def sending_a_snapshot() -> Raft:
    """Return the leader of `behind`, after it has asked its host to send the snapshot to b."""
    raft = behind()
    settle(raft)
    return raft


def test_replication_resumes_after_snapshot_is_installed() -> None:
    """§7: the next append follows the snapshot's last entry."""
    raft = sending_a_snapshot()

    raft.step("b", SnapshotReply(raft.term, EntryId(2, 20), installed=20))
    sent = [message for target, message in settle(raft) if target == "b"]

    assert sent[0].previous == (2, 20)
    assert [held.index for held in sent[0].entries] == list(range(21, 32))
    assert progress_of(raft, "b").mode is REPLICATE
    assert progress_of(raft, "b").match == 20


def test_append_ack_past_snapshot_cancels_transfer() -> None:
    """§7: a delayed ack may show that the follower has caught up."""
    raft = sending_a_snapshot()

    raft.step("b", AppendReply(raft.term, 0, 25))

    assert progress_of(raft, "b").mode is REPLICATE


def test_stalled_transfer_to_responsive_follower_is_retried() -> None:
    """§5.5: a chunk or its reply was lost, so the leader asks for the follower's offset."""
    raft = sending_a_snapshot()
    raft.step("b", SnapshotReply(raft.term, EntryId(2, 20), next_offset=7))
    settle(raft)
    seen = []

    for _ in range(70):
        time_out(raft)
        seen += raft.take_output().snapshot_targets
        for peer in "bc":
            raft.step(peer, AppendReply(raft.term, 0, 0))

    assert seen == ["b"]


def test_transfer_restarts_when_first_chunk_is_lost() -> None:
    """§5.5: the follower never replied, so the leader sends the snapshot from its first byte."""
    raft = sending_a_snapshot()
    seen = []

    for _ in range(70):
        time_out(raft)
        seen += raft.take_output().snapshot_targets
        for peer in "bc":
            raft.step(peer, AppendReply(raft.term, 0, 0))

    assert seen == ["b"]


def test_transfer_to_silent_follower_stops_until_it_responds() -> None:
    """§7: meanwhile the leader may compact its log further."""
    raft = sending_a_snapshot()
    for _ in range(70):
        time_out(raft)
        assert raft.take_output().snapshot_targets == []
        raft.step("c", AppendReply(raft.term, 0, 0))
    assert progress_of(raft, "b").mode is PROBE

    for _ in range(3):
        raft.step("b", AppendReply(raft.term, 0, 0))
        time_out(raft)
    seen = raft.take_output().snapshot_targets

    assert seen == ["b"]


def test_transfer_restarts_after_follower_reconnects() -> None:
    """§5.5: the chunks in flight are lost."""
    raft = sending_a_snapshot()

    raft.on_peer_disconnected("b")
    assert raft.take_output().snapshot_targets == []
    time_out(raft)
    raft.step("b", AppendReply(raft.term, 0, 0))
    time_out(raft)

    assert raft.take_output().snapshot_targets == ["b"]


def test_follower_that_reconnects_before_its_first_acknowledgement_gets_no_snapshot() -> None:
    """§5.3: a new leader assumes that a follower has its whole log, until the follower rejects an append."""
    entries, base, meta = compacted()
    raft = elected(entries=entries, base=base, snapshot=meta)
    settle(raft)

    raft.on_peer_disconnected("b")
    time_out(raft)
    raft.step("b", AppendReply(raft.term, 0, 0))
    time_out(raft)

    assert raft.take_output().snapshot_targets == []
    assert (progress_of(raft, "b").mode, progress_of(raft, "b").next) == (PROBE, 31)


def test_snapshot_reply_beyond_leaders_log_is_dropped() -> None:
    """No correct peer sends such a reply."""
    raft = sending_a_snapshot()

    raft.step("b", SnapshotReply(raft.term, EntryId(2, 20), installed=99))

    assert raft.dropped == 1
    assert progress_of(raft, "b").match == 0


def test_snapshot_reply_without_transfer_is_ignored() -> None:
    """§5.5: it may come twice, or late."""
    raft = replicating()

    raft.step("b", SnapshotReply(raft.term, EntryId(1, 1), next_offset=5))

    assert raft.take_output().chunk_replies == []


# --- end to end ---


def test_lagging_follower_catches_up_by_snapshot_and_appends() -> None:
    """§7, end to end, in two chunks."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.crash("c")
    for number in range(10):
        cluster.put(b"%d" % number)
    cluster.snapshot("a")
    cluster.put(b"after")

    cluster.start("c")
    cluster.pass_time(300)

    assert cluster.applied["c"] == cluster.applied["a"]
    assert cluster["c"].log.base == cluster.snapshots["a"].id
    installs = [message for _, target, message in cluster.said if isinstance(message, InstallSnapshot)]
    assert [chunk.offset for chunk in installs] == [0, 1]


def test_follower_crashing_during_transfer_still_catches_up() -> None:
    """§7 with §5.5."""
    cluster = Cluster("abc")
    cluster.elect("a")
    cluster.crash("c")
    for number in range(10):
        cluster.put(b"%d" % number)
    cluster.snapshot("a")
    cluster.start("c")
    cluster.cut("c", "a", one_way=True)
    cluster.pass_time(100)
    cluster.crash("c")
    cluster.heal()

    cluster.start("c")
    cluster["a"].on_peer_disconnected("c")
    cluster.pass_time(600)

    assert cluster.applied["c"] == cluster.applied["a"]


def test_cluster_restarts_from_snapshots_and_keeps_committing() -> None:
    """§7: each node has a different snapshot, followed by a log."""
    cluster = Cluster("abc")
    cluster.elect("a")
    for number in range(6):
        cluster.put(b"%d" % number)
        cluster.pass_time(60)
        cluster.snapshot("abc"[number % 3], keep_from=cluster["abc"[number % 3]].applied_to)
    for name in "abc":
        cluster.crash(name)
    for name in "abc":
        cluster.start(name)

    cluster.pass_time(1000)
    last = cluster.put(b"last")
    cluster.pass_time(100)

    assert all(cluster.applied[name][-1] == last.id for name in "abc")
