"""Tests of a replica's proposal counters, commit timing and batch limit."""

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.events import DiskSpaceChanged, PeerCongested
from aegis_replication._core.replica.spec import ReplicaLimits
from aegis_replication.storage.flush_policy import FlushPolicy
from tests.support.group_lab import GroupLab


def counts(cluster: GroupLab, name: str) -> tuple[int, int, int, int]:
    proposals = cluster.replica(name).proposals
    return proposals.proposed, proposals.failed, proposals.refused, proposals.durations.count


def test_committed_commands_are_counted_once_and_entries_are_timed() -> None:
    cluster = GroupLab()
    leader = cluster.elect()

    for number in range(50):
        cluster.put(leader, b"k%d" % number, b"v")
    cluster.run()
    cluster.put(leader, b"k", b"v")
    cluster.run()

    assert counts(cluster, leader) == (51, 0, 0, 2)
    assert all(counts(cluster, name) == (0, 0, 0, 0) for name in cluster.names if name != leader)


def test_entry_duration_spans_append_to_apply() -> None:
    cluster = GroupLab()
    leader = cluster.elect()
    followers = [name for name in cluster.names if name != leader]
    cluster.held = {name: [] for name in followers}

    cluster.put(leader, b"k", b"v")
    cluster.pass_time(40)
    for name in followers:
        cluster.finish_writes(name)

    durations = cluster.replica(leader).proposals.durations
    assert durations.count == 1
    assert 0.03 <= durations.total <= 0.05


def test_commands_with_unknown_outcome_count_as_failed() -> None:
    cluster = GroupLab()
    old = cluster.elect()
    cluster.cut = {old}

    cluster.put(old, b"k", b"lost")
    cluster.put(old, b"k", b"lost as well")
    cluster.run()
    cluster.elect()
    cluster.cut = set()
    cluster.pass_time(300)

    assert counts(cluster, old) == (2, 2, 0, 0)


def test_rejected_commands_are_counted_separately() -> None:
    """Two commands exceed the queue limit. Then a full disk rejects one queued command and one later command."""
    cluster = GroupLab(limits=ReplicaLimits(waiting_commands=3))
    leader = cluster.elect()

    for _ in range(5):
        cluster.put(leader, b"k", b"v")
    cluster.run()
    cluster.put(leader, b"k", b"waits")
    cluster.tell(leader, DiskSpaceChanged(0, "the disk is full"))
    cluster.put(leader, b"k", b"comes later")
    cluster.run()

    assert counts(cluster, leader) == (3, 0, 2, 1)
    assert cluster.replica(leader).intake.refused == 2


def test_bytes_appended_per_loop_iteration_are_bounded() -> None:
    """The entries of a turn are sent and flushed before the next heartbeat can be sent."""
    cluster = GroupLab(limits=ReplicaLimits(frame_bytes=1000, turn_bytes=4000))
    leader = cluster.elect()
    cluster.writes.clear()

    requests = [cluster.put(leader, b"k%d" % number, b"v" * 900) for number in range(20)]
    cluster.run()

    assert [len(write.entries) for name, write in cluster.writes if name == leader] == [5, 5, 5, 5]
    assert all(cluster.answer(request)[0] == wire.OK for request in requests)


def test_flush_policy_records_duration_of_every_flush() -> None:
    policy = FlushPolicy()

    for elapsed_ms in (0.5, 1.0, 400.0, 2.0):
        policy.record(elapsed_ms)

    assert policy.mode == "aside"
    assert (policy.durations.count, round(policy.durations.total, 4)) == (4, 0.4035)


@pytest.mark.parametrize(("commit_ms", "expected_bytes"), [(500, 400_000), (2000, 150_000)])
def test_entry_on_a_saturated_link_allows_for_the_shortest_commit_up_to_a_second(commit_ms, expected_bytes) -> None:
    cluster = GroupLab()
    leader = cluster.elect()
    followers = [name for name in cluster.names if name != leader]
    cluster.held = {name: [] for name in followers}
    cluster.put(leader, b"k", bytes(100_000))
    cluster.run()
    cluster.pass_time(commit_ms)
    for name in followers:
        cluster.finish_writes(name)
        cluster.tell(leader, PeerCongested(name, is_saturated=True))

    cluster.put(leader, b"k", b"v")
    cluster.run()

    assert cluster.replica(leader).intake.frame_bytes == pytest.approx(expected_bytes, rel=0.05)


def test_leader_whose_own_flushes_are_slow_proposes_during_one() -> None:
    cluster = GroupLab()
    leader = cluster.elect()
    log = cluster.replica(leader).raft.log
    cluster.held = {leader: []}
    cluster.put(leader, b"k", b"slow")
    cluster.run()
    cluster.pass_time(400)
    cluster.finish_writes(leader)
    cluster.held, last_index = {leader: []}, log.last_index

    for _ in range(2):
        cluster.put(leader, b"k", b"v")
        cluster.run()
        cluster.pass_time(260)

    assert log.last_index == last_index + 2
