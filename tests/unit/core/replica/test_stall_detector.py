"""Tests of what counts as a replica's progress."""

from types import SimpleNamespace

import pytest

from aegis_replication._core.consensus.follower import Follower
from aegis_replication._core.replica.machine_status import MachineStatus
from aegis_replication._core.replica.stalls import StallDetector


class Lagging:
    """The parts of a follower that has applied 5 of 9 entries, and has a patience of 3 s."""

    def __init__(self):
        self.is_congested, role = False, Follower.__new__(Follower)
        role.told_commit, role.state = 9, SimpleNamespace(is_congested=lambda peer: self.is_congested)
        config, log = SimpleNamespace(election_timeout_max_ms=100), SimpleNamespace(committed=5)
        self.raft = SimpleNamespace(current_role=role, leader="n1", config=config, log=log)
        self.commands = SimpleNamespace(applied=5, unapplied=(), status=MachineStatus())
        snapshots = SimpleNamespace(is_stalled=False)
        self.flow = SimpleNamespace(received_bytes=0, snapshots=snapshots)
        self.detector = StallDetector(self.raft, self.commands, self.flow)

    def after(self, seconds):
        for _ in range(seconds):
            self.detector.pass_time(1000)
        return self.detector.describe("")

    def receive(self, *offsets):
        """Let the transfer reach one offset in each second, and return whether the replica was stalled then."""
        stalled = []
        for self.flow.received_bytes in offsets:
            stalled.append(bool(self.after(1)))
        return stalled


@pytest.fixture
def replica():
    return Lagging()


def test_replica_is_stalled_from_the_end_of_its_patience_until_it_applies_an_entry(replica):
    assert not replica.after(3)
    assert replica.after(1).startswith("stalled at entry 5 of 9: no progress for 3 s")
    replica.commands.applied = 6
    assert not replica.after(0)


def test_current_replica_is_not_stalled_even_after_an_error(replica):
    replica.commands.applied = 9
    replica.detector.on_error("a bad packet")

    assert not replica.after(100)
    assert not replica.detector.describe("the disk is full")


def test_halted_replica_is_stalled_at_once(replica):
    replica.commands.status.halt("an unknown command")

    assert replica.after(0) == "an unknown command"


def test_transfer_that_keeps_starting_over_is_a_stall(replica):
    assert not any(replica.receive(*[1, 2, 3, 4, 5] * 3))
    assert replica.receive(1, 2, 3, 4, 5, 1, 6) == [False, False, True, True, True, True, False]


def test_error_lasts_until_the_transfer_gets_beyond_it(replica):
    replica.detector.on_error("no room", snapshot_offset=3)

    assert replica.receive(2, 3, 1, 3, 4) == [True, True, True, True, False]


def test_loading_a_snapshot_is_progress(replica):
    for steps in range(1, 10):
        replica.commands.status.begin_load(SimpleNamespace(steps=steps, is_initial_load=False))
        assert not replica.after(1)
    assert replica.after(3)


def test_long_entry_is_progress_while_the_store_takes_writes(replica):
    replica.commands.status.pause_entry(iter(()))
    assert not replica.after(100)
    replica.flow.snapshots.is_stalled = True
    assert replica.after(4)


def test_time_without_a_leader_does_not_count_and_erases_nothing(replica):
    replica.after(3)
    replica.raft.leader = None
    assert not replica.after(100)
    replica.raft.leader = "n2"
    assert replica.after(1)


def test_congestion_delays_the_report_by_two_minutes(replica):
    replica.is_congested = True

    assert not replica.after(122)
    assert replica.after(1)
