"""Tests that writes wait for a pending revision lift, across crashes and leader changes."""

import pytest

from aegis_replication._core.consensus.messages import AppendEntries
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import SplitShard
from aegis_replication._core.replica.replica import Replica
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication.errors import InvalidCommand
from aegis_replication.log import Kind
from aegis_replication.state_machine.commands import NO_SESSION, Lift, encode_command
from aegis_replication.state_machine.sessions import SessionMachine
from tests.support import variants
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab, put_body

LIFTED = 1_000_000  # the engines' wall clock begins at one second


@pytest.fixture
def cluster(monkeypatch):
    """Three nodes whose shard needs a lift. No leader appends the lift before `monkeypatch.undo()`."""
    cluster = ShardedGroupLab(strategy="range", auto_rebalance=False)
    monkeypatch.setattr(Replica, "_lift_revision", lambda replica: False)
    raft = cluster.raft("n1")
    raft.propose(Kind.CONFIGURATION, raft.configuration.requiring_lift().encode())
    cluster.pass_time(200)
    return cluster


@pytest.mark.long
def test_write_waits_for_pending_revision_lift(cluster, monkeypatch):
    number = cluster.send("n1", wire.COMMAND, SHARD, put_body(b"k", b""))
    cluster.pass_time(100)

    monkeypatch.undo()
    cluster.until(lambda: number in cluster.replies)

    assert cluster.replies[number][1] > LIFTED


@pytest.mark.long
def test_split_waits_for_pending_revision_lift(cluster, monkeypatch):
    assert cluster.manage(SplitShard(SHARD, 1, b"m"))[0] == wire.OK
    cluster.pass_time(300)

    monkeypatch.undo()
    cluster.until(lambda: len(cluster.catalog.placements) == 2)
    cluster.rest()

    assert cluster.put(b"z", b"") > LIFTED


@pytest.mark.long
def test_new_leader_lifts_revision_if_old_leader_crashes_before_commit(cluster, monkeypatch):
    cluster.drops = lambda source, target, group, message: source == "n1" and isinstance(message, AppendEntries)
    monkeypatch.undo()
    cluster.until(lambda: not cluster.raft("n1").configuration.needs_lift)
    assert cluster.raft("n2").configuration.needs_lift

    cluster.kill("n1")

    assert cluster.put(b"k", b"") > LIFTED


@pytest.mark.long
def test_revision_is_lifted_exactly_once_across_restarts(cluster, monkeypatch):
    monkeypatch.undo()
    versions = []

    for _ in range(2):
        cluster.kill(*cluster.initial_voters)
        for name in cluster.initial_voters:
            cluster.start(name)
        versions.append(cluster.put(b"k", b""))

    assert LIFTED < versions[0] == versions[1] - 1


@pytest.mark.long
def test_revision_that_the_clock_cannot_reach_is_raised_by_the_clock(cluster, monkeypatch):
    leader = cluster.cores["n1"].replicas[SHARD]
    leader.commands.propose_exclusive(encode_command(NO_SESSION, 0, 0, Lift(2**60)), leader.now_ms, leader.wall_ms)
    cluster.pass_time(100)

    monkeypatch.undo()

    assert cluster.put(b"k", b"") > 2**60 + LIFTED


@variants.quick("machine0")
@pytest.mark.parametrize("machine", [SessionMachine(KeyValueMachine()), shard_machine()])
def test_revision_lift_command_from_client_is_rejected(machine):
    with pytest.raises(InvalidCommand, match="leader"):
        machine.check(encode_command(NO_SESSION, 0, 0, Lift(2**62)))
