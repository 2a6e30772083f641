"""Tests of a replica's request handling: replies, batching, backpressure and snapshots."""

from itertools import pairwise

import pytest

from aegis_replication._base.ids import LogIndex
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply, VoteReply
from aegis_replication._core.groups.groups import Groups
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.effects import Effects
from aegis_replication._core.replica.events import (
    ChunkRead,
    ChunkStored,
    DiskSpaceChanged,
    PeerDisconnected,
    Received,
    Requested,
    Ticked,
)
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.events import NodeEvent, SnapshotInstalled
from aegis_replication.log import NOTHING, EntryId, Kind
from aegis_replication.state_machine import commands
from tests.support.group_lab import GROUP, GroupLab


@pytest.fixture
def cluster() -> GroupLab:
    cores = GroupLab()
    cores.elect()
    return cores


def commands_in(cluster: GroupLab, name: str) -> list[int]:
    log = cluster.replica(name).raft.log
    entries = log.slice(log.first, log.last_index + 1)
    return [entry.count for entry in entries if entry.kind == Kind.COMMANDS]


def test_write_returns_version_and_reaches_all_replicas(cluster: GroupLab) -> None:
    request = cluster.put(cluster.leader, b"k", b"v")

    cluster.run()
    cluster.pass_time(100)

    assert cluster.answer(request) == (wire.OK, 1)
    assert len({cluster.replica(name).machine.digest() for name in cluster.names}) == 1
    assert {cluster.replica(name).applied for name in cluster.names} == {cluster.replica("n1").raft.log.last_index}


def test_write_is_acknowledged_only_after_majority_flush(cluster: GroupLab) -> None:
    leader = cluster.leader
    followers = [name for name in cluster.names if name != leader]
    for name in followers:
        cluster.held[name] = []

    request = cluster.put(leader, b"k", b"v")
    cluster.run()
    answered_before = cluster.is_answered(request)
    cluster.finish_writes(followers[0])

    assert not answered_before
    assert cluster.answer(request) == (wire.OK, 1)


def test_leader_counts_towards_majority_only_after_its_own_flush(cluster: GroupLab) -> None:
    leader = cluster.leader
    late = next(name for name in cluster.names if name != leader)
    cluster.held[leader], cluster.held[late] = [], []

    request = cluster.put(leader, b"k", b"v")
    cluster.run()
    answered_before = cluster.is_answered(request)
    cluster.finish_writes(leader)

    assert not answered_before
    assert cluster.answer(request) == (wire.OK, 1)


def test_simultaneous_commands_are_batched_into_one_entry(cluster: GroupLab) -> None:
    leader = cluster.leader

    requests = [cluster.put(leader, b"k%d" % i, b"v") for i in range(50)]
    cluster.run()

    assert commands_in(cluster, leader) == [50]
    assert [cluster.answer(request) for request in requests] == [(wire.OK, version) for version in range(1, 51)]


def test_commands_are_batched_while_leader_flushes(cluster: GroupLab) -> None:
    leader = cluster.leader
    cluster.held[leader] = []

    cluster.put(leader, b"a", b"1")
    cluster.run()
    later = [cluster.put(leader, b"b%d" % i, b"1") for i in range(10)]
    cluster.run()
    entries_before = commands_in(cluster, leader)
    cluster.finish_writes(leader)

    assert entries_before == [1]
    assert commands_in(cluster, leader) == [1, 10]
    assert all(cluster.answer(request)[0] == wire.OK for request in later)


def test_entry_size_is_limited_in_bytes_and_commands() -> None:
    cluster = GroupLab(limits=ReplicaLimits(frame_bytes=1000, frame_commands=20))
    leader = cluster.elect()

    large = [cluster.put(leader, b"l%d" % i, b"x" * 400) for i in range(5)]
    huge = cluster.put(leader, b"h", b"x" * 5000)
    small = [cluster.put(leader, b"s%d" % i, b"") for i in range(30)]
    cluster.run()

    assert commands_in(cluster, leader) == [2, 2, 1, 1, 20, 10]
    assert all(cluster.answer(request)[0] == wire.OK for request in [*large, huge, *small])


def test_follower_redirects_with_leader_name_and_address(cluster: GroupLab) -> None:
    leader = cluster.leader
    follower = next(name for name in cluster.names if name != leader)

    write, read = cluster.put(follower, b"k", b"v"), cluster.get(follower, b"k")
    cluster.run()

    assert cluster.answer(write) == (wire.NOT_LEADER, [leader, f"{leader}:7480"])
    assert cluster.answer(read) == (wire.NOT_LEADER, [leader, f"{leader}:7480"])


def test_malformed_command_does_not_affect_others_in_batch(cluster: GroupLab) -> None:
    leader = cluster.leader

    good = cluster.put(leader, b"a", b"1")
    bad = [cluster.ask(leader, body) for body in (b"", b"\xc1", b"\x93\x00\x00\x00", b"\x94\xc4\x00\x01\x01\x91\x63")]
    also_good = cluster.put(leader, b"b", b"1")
    cluster.run()

    assert [cluster.answer(request)[0] for request in bad] == [wire.INVALID] * 4
    assert [cluster.answer(request) for request in (good, also_good)] == [(wire.OK, 1), (wire.OK, 2)]
    assert commands_in(cluster, leader) == [2]


def test_a_malformed_query_is_refused(cluster: GroupLab) -> None:
    request = cluster.ask(cluster.leader, b"\xc1", kind=wire.QUERY)

    cluster.run()

    assert cluster.answer(request)[0] == wire.INVALID


def test_request_for_unknown_group_is_invalid(cluster: GroupLab) -> None:
    cluster.tell("n1", Requested(7, 99, wire.COMMAND, 42, b""))

    cluster.run()

    status, text = cluster.answer(99)
    assert status == wire.INVALID
    assert "group 42" in text


def test_full_command_queue_returns_overloaded_until_drained() -> None:
    cluster = GroupLab(limits=ReplicaLimits(waiting_commands=3))
    leader = cluster.elect()

    requests = [cluster.put(leader, b"k", b"v") for _ in range(5)]
    cluster.run()
    after = cluster.put(leader, b"k", b"v")
    cluster.run()

    assert [cluster.answer(request)[0] for request in requests] == [wire.OK] * 3 + [wire.OVERLOADED] * 2
    assert cluster.answer(after) == (wire.OK, 4)


def test_uncommitted_bytes_limit_still_admits_one_large_command() -> None:
    cluster = GroupLab(max_uncommitted_bytes=1000)
    leader = cluster.elect()

    first, second = cluster.put(leader, b"k", b"x" * 2000), cluster.put(leader, b"k", b"x")
    cluster.run()
    after = cluster.put(leader, b"k", b"x")
    cluster.run()

    assert cluster.answer(first)[0] == wire.OK
    assert cluster.answer(second)[0] == wire.OVERLOADED
    assert "not yet committed" in cluster.answer(second)[1]
    assert cluster.answer(after)[0] == wire.OK


@pytest.mark.promise("An overloaded leader refuses writes")
def test_leader_bounds_uncommitted_bytes_while_followers_hang() -> None:
    cluster = GroupLab(max_uncommitted_bytes=5000, check_quorum=False)
    leader = cluster.elect()
    followers = [name for name in cluster.names if name != leader]
    cluster.cut.update(followers)

    requests = []
    for _ in range(40):
        requests.append(cluster.put(leader, b"k", b"x" * 300))
        cluster.run()
    refused = [request for request in requests if cluster.is_answered(request)]
    replica = cluster.replica(leader)
    held_bytes = replica.raft.log.uncommitted_bytes + replica.intake.size_bytes
    cluster.cut.clear()
    cluster.pass_time(200)

    assert 4000 < held_bytes < 5100
    assert refused == requests[-len(refused) :]
    assert {cluster.answer(request)[0] for request in refused} == {wire.OVERLOADED}
    assert {cluster.answer(request)[0] for request in requests[: -len(refused)]} == {wire.OK}


def test_earlier_terms_entries_count_towards_uncommitted_bytes_limit() -> None:
    cluster = GroupLab(max_uncommitted_bytes=5000)
    leader = cluster.elect()
    followers = [name for name in cluster.names if name != leader]
    cluster.cut.update(followers)
    for _ in range(14):
        cluster.put(leader, b"k", b"x" * 300)
    cluster.run()
    cluster.pass_time(1000)  # it steps down, since nobody answers
    assert not cluster.replica(leader).raft.is_leader
    left_behind = cluster.replica(leader).raft.log.uncommitted_bytes

    raft = cluster.replica(leader).raft
    while not raft.is_leader:  # elected once more, and still nobody takes entries
        cluster.pass_time(10)
        for follower in followers:
            cluster.tell(leader, Received(follower, GROUP, VoteReply(raft.term + 1, True, pre=True)))
            cluster.tell(leader, Received(follower, GROUP, VoteReply(raft.term, True)))
            cluster.run()
    requests = [cluster.put(leader, b"k", b"x" * 300) for _ in range(10)]
    cluster.run()

    assert left_behind > 4000
    assert [cluster.is_answered(request) for request in requests].count(False) <= 2
    assert raft.log.uncommitted_bytes + cluster.replica(leader).intake.size_bytes < 5200


@pytest.mark.promise("An overloaded leader refuses writes")
def test_unapplied_bytes_limit_returns_overloaded_until_entries_are_applied() -> None:
    cluster = GroupLab(max_unapplied_bytes=2000)
    leader = cluster.elect()
    taken = [cluster.put(leader, b"k", b"x" * 300) for _ in range(10)]
    cluster.held[leader] = []
    cluster.run()  # the followers have them, and this one's own disk does not: committed, and not to be applied

    refused = cluster.put(leader, b"k", b"x" * 300)
    cluster.run()
    is_refused = cluster.is_answered(refused)
    cluster.finish_writes(leader)
    after = cluster.put(leader, b"k", b"x" * 300)
    cluster.run()

    assert is_refused
    assert cluster.answer(refused)[0] == wire.OVERLOADED
    assert "not yet applied" in cluster.answer(refused)[1]
    assert {cluster.answer(request)[0] for request in (*taken, after)} == {wire.OK}


def test_a_read_sees_the_writes_before_it(cluster: GroupLab) -> None:
    leader = cluster.leader
    cluster.put(leader, b"k", b"old")
    cluster.run()

    read = cluster.get(leader, b"k")
    cluster.run()

    assert cluster.answer(read) == (wire.OK, [b"old", 1])


def test_a_read_is_not_answered_without_a_majority(cluster: GroupLab) -> None:
    leader = cluster.leader
    cluster.cut = {name for name in cluster.names if name != leader}

    read = cluster.get(leader, b"k")
    cluster.run()
    answered_before = cluster.is_answered(read)
    cluster.pass_time(400)  # it hears no majority and steps down

    assert not answered_before
    assert cluster.answer(read)[0] == wire.NOT_LEADER


def test_follower_still_redirects_to_leader_after_disconnect(cluster: GroupLab) -> None:
    follower = next(name for name in cluster.names if name != cluster.leader)
    leader = cluster.leader
    cluster.tell(follower, PeerDisconnected(leader))

    request = cluster.put(follower, b"k", b"v")
    cluster.run()

    assert cluster.answer(request) == (wire.NOT_LEADER, [leader, f"{leader}:7480"])


@pytest.mark.long
def test_oversized_key_error_reports_size_and_limit(cluster: GroupLab) -> None:
    request = cluster.put(cluster.leader, b"k" * 70_000, b"v")
    cluster.run()

    assert cluster.answer(request) == (wire.LIMIT_EXCEEDED, ["a key", 70_000, 65_536, "bytes"])


@pytest.mark.promise("An error tells you whether the write may have happened")
def test_deposed_leader_reports_unknown_outcome_for_pending_write(cluster: GroupLab) -> None:
    old = cluster.leader
    cluster.cut = {old}

    waiting = cluster.put(old, b"k", b"lost")
    cluster.run()
    new = cluster.elect()
    cluster.pass_time(200)
    cluster.cut = set()
    cluster.pass_time(300)

    assert cluster.answer(waiting)[0] == wire.UNKNOWN
    assert new != old
    assert len({cluster.replica(name).machine.digest() for name in cluster.names}) == 1


def test_a_long_backlog_is_applied_in_slices() -> None:
    cluster = GroupLab(limits=ReplicaLimits(apply_commands=10, frame_commands=10))
    leader = cluster.elect()
    follower = next(name for name in cluster.names if name != leader)
    cluster.cut = {follower}
    for i in range(100):
        cluster.put(leader, b"%d" % i, b"v")
    cluster.run()

    cluster.cut = set()
    turns = 0
    while cluster.replica(follower).applied < cluster.replica(leader).applied:
        cluster.pass_time(10)
        turns += 1

    assert cluster.replica(follower).machine.digest() == cluster.replica(leader).machine.digest()


def test_snapshot_threshold_triggers_snapshot_and_log_compaction() -> None:
    cluster = GroupLab(snapshot_threshold=20, trailing_entries=2)
    leader = cluster.elect()

    for _ in range(30):
        cluster.put(leader, b"k", b"v")
        cluster.run()

    replica = cluster.replica(leader)
    assert replica.snapshots.newest is not None
    assert len(replica.raft.log) < 20
    assert any(write.snapshot == replica.snapshots.newest for name, write in cluster.writes if name == leader)


def test_snapshot_is_deferred_while_log_is_smaller_than_last_snapshot() -> None:
    cluster = GroupLab(snapshot_threshold=5)
    leader = cluster.elect()
    for i in range(5):
        cluster.put(leader, b"large%d" % i, b"x" * 20_000)
    cluster.run()
    first = cluster.replica(leader).snapshots.newest

    for _ in range(30):
        cluster.put(leader, b"small", b"v")
        cluster.run()

    assert first is not None
    assert cluster.replica(leader).snapshots.newest == first


def test_follower_behind_compacted_log_receives_snapshot() -> None:
    cluster = GroupLab(snapshot_threshold=20, trailing_entries=0)
    leader = cluster.elect()
    late = next(name for name in cluster.names if name != leader)
    cluster.cut = {late}
    cluster.pass_time(1000)  # so that nobody counts on it any more
    session = b"s" * 16
    cluster.ask(leader, commands.encode_open(session))
    for i in range(60):
        cluster.ask(leader, commands.encode_command(session, i + 1, i + 1, commands.Put(b"%d" % i, b"x" * 100)))
        cluster.run()

    cluster.cut = set()
    cluster.pass_time(1000)

    assert cluster.replica(late).applied == cluster.replica(leader).applied
    assert cluster.replica(late).machine.digest() == cluster.replica(leader).machine.digest()
    assert any(type(message).__name__ == "InstallSnapshot" for _, target, message in cluster.messages if target == late)


def test_snapshot_installed_is_reported_only_after_restore_finishes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restoring a large state takes many turns after the last chunk has arrived."""
    cluster = GroupLab(snapshot_threshold=20, trailing_entries=0, limits=ReplicaLimits(restore_pieces=1))
    leader = cluster.elect()
    late = next(name for name in cluster.names if name != leader)
    turns: list[tuple[bool, LogIndex, list[NodeEvent]]] = []
    take_effects = Groups.take_effects

    def watched(core: Groups) -> Effects:
        effects = take_effects(core)
        if core.node == late:
            replica = cluster.replica(late)
            turns.append((bool(replica.loading), replica.applied, list(effects.events)))
        return effects

    monkeypatch.setattr(Groups, "take_effects", watched)
    cluster.cut = {late}
    cluster.pass_time(1000)
    session = b"s" * 16
    cluster.ask(leader, commands.encode_open(session))
    for i in range(60):
        cluster.ask(leader, commands.encode_command(session, i + 1, i + 1, commands.Put(b"%d" % i, b"x" * 100)))
        cluster.run()

    cluster.cut = set()
    cluster.pass_time(1000)

    told = [(applied, each) for _, applied, changes in turns for each in changes if isinstance(each, SnapshotInstalled)]
    assert any(is_restoring for is_restoring, _, _ in turns), "it was restored in one turn"
    assert [each.source for _, each in told] == [leader]
    assert all(applied >= each.index for applied, each in told)


def test_requests_get_not_leader_when_leadership_is_won_and_lost_at_once() -> None:
    """Both happen between two calls of `take_effects`. Requests must not wait until this node leads again."""
    cluster = GroupLab()
    while not any(type(message) is VoteReply and not message.pre for _, _, message in cluster.messages):
        cluster.now_ms += 1
        for name in cluster.names:
            cluster.tell(name, Ticked(cluster.now_ms, 0))
        for name in cluster.names:
            if cluster.replica(name).raft.is_leader:
                break
            cluster._carry_out(name, cluster.cores[name].take_effects())
        assert cluster.now_ms < 5000
    winner = next(name for name in cluster.names if cluster.replica(name).raft.is_leader)
    other = next(name for name in cluster.names if name != winner)

    request = cluster.put(winner, b"k", b"v")
    read = cluster.get(winner, b"k")
    later = AppendEntries(cluster.replica(winner).raft.term + 1, NOTHING, 0, 0)
    cluster.tell(winner, Received(other, GROUP, later))
    cluster.cut = {*cluster.names}
    cluster.run()

    assert cluster.answer(request)[0] == cluster.answer(read)[0] == wire.NOT_LEADER
    assert not cluster.cores[winner].has_more


def test_two_simultaneous_follower_data_loss_reports_do_not_end_leadership(cluster: GroupLab) -> None:
    """The leader only logs both reports, and pending requests keep waiting."""
    leader = cluster.leader
    cluster.get(leader, b"k")
    cluster.pass_time(100)
    raft = cluster.replica(leader).raft
    cluster.cut = {name for name in cluster.names if name != leader}

    request = cluster.put(leader, b"k", b"v")
    cluster.run()
    for follower in cluster.cut:
        held = raft.current_role.replication.progress[follower].match  # type: ignore[attr-defined]
        lost = AppendReply(raft.term, raft.current_role.heartbeat_rounds.round, 0, held, EntryId(1, 1))  # type: ignore[attr-defined]
        cluster.tell(leader, Received(follower, GROUP, lost))
    cluster.run()
    told = [change.why for _, change in cluster.changes if "which it had acknowledged" in change.why]
    answered_early = cluster.is_answered(request)
    cluster.cut = set()
    cluster.pass_time(300)

    assert len(told) == 2
    assert not answered_early
    assert cluster.answer(request) == (wire.OK, 1)


def test_received_snapshot_becomes_newest_even_if_log_is_ahead() -> None:
    """It has replaced the node's own snapshot on disk, which therefore can't be sent to followers any more."""
    cluster = GroupLab(snapshot_threshold=1000)
    leader = cluster.elect()
    for i in range(20):
        cluster.put(leader, b"%d" % i, b"v")
        cluster.run()
    cluster.pass_time(100)
    follower = next(name for name in cluster.names if name != leader)
    replica = cluster.replica(follower)
    meta = replica.raft.snapshot_meta()

    stored = ChunkStored(GROUP, leader, meta.id, 10, complete=True, meta=meta, size_bytes=10)
    cluster.tell(follower, stored)
    cluster.run()

    assert replica.snapshots.newest == meta
    assert any(write.snapshot == meta for name, write in cluster.writes if name == follower)


def test_event_recorder_keeps_most_recent_events(cluster: GroupLab) -> None:
    cluster.put(cluster.leader, b"k", b"v")

    story = cluster.cores[cluster.leader].recorder.format_lines()

    assert len(story) <= 100
    assert "Requested" in story[-1]


def test_missing_snapshot_file_triggers_new_snapshot() -> None:
    """Otherwise a follower would request it forever, and stall a cluster that needs that follower."""
    cluster = GroupLab(snapshot_threshold=5)
    leader = cluster.elect()
    for number in range(8):
        cluster.put(leader, b"key", b"%d" % number)
        cluster.run()
    snapshots = cluster.replica(leader).snapshots
    gone = snapshots.newest
    assert gone is not None

    cluster.tell(leader, ChunkRead(GROUP, "n9", gone, 0, 0, b""))
    cluster.run()

    assert snapshots.newest is not None
    assert snapshots.newest.index > gone.index


def fill(cluster: GroupLab, keys: int) -> None:
    """Write the given number of keys."""
    for first in range(0, keys, 100):
        batch = commands.Batch(tuple(commands.Put(b"%06d" % number, b"x") for number in range(first, first + 100)))
        cluster.ask(cluster.leader, commands.encode_command(b"", 1, 1, batch))
        cluster.run()


@pytest.mark.long
def test_long_command_is_applied_incrementally_but_is_atomic_to_readers() -> None:
    cluster = GroupLab(limits=ReplicaLimits(apply_commands=100))
    leader = cluster.elect()
    fill(cluster, 5000)
    core, replica = cluster.cores[leader], cluster.replica(leader)

    removal = cluster.ask(leader, commands.encode_command(b"", 1, 1, commands.DeleteRange(b"")))
    turns = 0
    while not cluster.is_answered(removal):
        count = cluster.ask(leader, commands.encode_query(commands.Count(b"")), kind=wire.QUERY)
        cluster.tell(leader, Ticked(cluster.now_ms, int(cluster.now_ms)))
        for name in cluster.names:
            cluster._carry_out(name, cluster.cores[name].take_effects())
        turns += 0 < len(replica.machine.inner) < 5000  # type: ignore[attr-defined]
        assert not cluster.is_answered(count) or cluster.answer(count) in ((wire.OK, 5000), (wire.OK, 0))
    cluster.run()
    cluster.pass_time(100)

    assert turns > 1
    assert cluster.answer(removal) == (wire.OK, 5000)
    assert cluster.answer(count) == (wire.OK, 0)
    assert not core.has_more
    assert len({cluster.replica(name).machine.digest() for name in cluster.names}) == 1


@pytest.mark.long
def test_large_list_queries_are_spread_over_loop_iterations(cluster: GroupLab) -> None:
    leader = cluster.leader
    fill(cluster, 5000)

    lists = [
        cluster.ask(leader, commands.encode_query(commands.Keys(b"", None, 5000)), kind=wire.QUERY) for _ in range(99)
    ]
    answered = [0]
    while answered[-1] < len(lists):
        for name in cluster.names:
            cluster._carry_out(name, cluster.cores[name].take_effects())
        answered.append(sum(map(cluster.is_answered, lists)))

    assert max(later - before for before, later in pairwise(answered)) < 20
    assert {cluster.answer(request)[0] for request in lists} == {wire.OK}


def test_follower_refuses_reads_while_a_no_op_waits_for_disk_space(cluster: GroupLab) -> None:
    """On a copy-on-write file system, even a write to the reserve can wait until space is freed."""
    full, *_ = (name for name in cluster.names if name != cluster.leader)
    cluster.tell(full, DiskSpaceChanged(0, "its disk is full"))
    cluster.held[full] = []
    cluster.replica(cluster.leader).raft.propose(Kind.NO_OP, b"")
    cluster.pass_time(200)

    read = cluster.ask(full, wire.encode_read(0, commands.encode_query(commands.Get(b"k"))), kind=wire.READ)
    cluster.pass_time(200)

    assert cluster.answer(read)[0] == wire.OVERLOADED


@pytest.mark.long
def test_follower_with_full_disk_serves_only_stale_reads(cluster: GroupLab) -> None:
    leader = cluster.leader
    full, *_ = (name for name in cluster.names if name != leader)
    before = cluster.replica(full).applied
    cluster.tell(full, DiskSpaceChanged(0, "its disk is full: make room"))
    cluster.put(leader, b"k", b"new")
    cluster.pass_time(200)

    newest = cluster.ask(full, wire.encode_read(0, commands.encode_query(commands.Get(b"k"))), kind=wire.READ)
    old = cluster.ask(
        full, wire.encode_read(wire.ANY_AGE_MS, commands.encode_query(commands.Get(b"k"))), kind=wire.READ
    )
    cluster.pass_time(200)

    assert cluster.replica(full).applied == before
    status, text = cluster.answer(newest)
    assert status == wire.OVERLOADED
    assert text.endswith("lacks the newest entries: its disk is full: make room. Use another node")
    assert cluster.answer(old) == (wire.OK, None)
    assert cluster.replica(full).stalled.endswith("its disk is full: make room")
    assert cluster.replica(leader).stalled == ""
