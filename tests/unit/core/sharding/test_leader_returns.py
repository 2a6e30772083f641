"""Tests of the wait before a shard returns to a preferred leader that keeps losing it."""

from types import SimpleNamespace

import pytest

from aegis_replication._core.consensus import internal
from aegis_replication._core.sharding import reconciliation
from aegis_replication._core.sharding.leader_returns import LeaderReturns


class Shard:
    """The replica on n2 of a shard that prefers n1. Its transfers are at least 3 s apart."""

    def __init__(self):
        self.returns, self.seconds, self.transfers, self.processes = LeaderReturns(3000), 0, 0, {"n1": 1}
        self.raft = SimpleNamespace(node="n2", group=2, term=1, is_leader=True)
        self.placement = SimpleNamespace(version=1, shard=SimpleNamespace(voters=("n1", "n2")))
        self.catalog = SimpleNamespace(placements={2: self.placement}, nodes={"n2": SimpleNamespace(state="up")})
        self.has_caught_up, self.slow_until = True, 0

    def transfer(self, *_):
        self.transfers += self.has_caught_up
        return self.has_caught_up

    def seconds_until_return(self, *, new_terms=2, lags_at=()):
        self.raft.term += new_terms
        start, transfers = self.seconds + 3, self.transfers
        for waited in range(1000):
            self.seconds, self.has_caught_up = start + waited, waited not in lags_at
            self.returns.advance(self.raft, self.catalog, self.processes, self.seconds * 1000)
            if self.transfers > transfers:
                return waited
        return None


@pytest.fixture
def shard(monkeypatch):
    shard = Shard()
    monkeypatch.setattr(internal, "followers", lambda _: {"n1": shard})
    monkeypatch.setattr(internal, "is_election_slow", lambda *_: shard.seconds < shard.slow_until)
    monkeypatch.setattr(reconciliation, "transfer_to_preferred_leader", shard.transfer)
    return shard


@pytest.fixture
def lost_twice(shard):
    shard.seconds_until_return()
    shard.seconds_until_return()
    return shard


def test_wait_doubles_up_to_a_limit(shard):
    assert [shard.seconds_until_return() for _ in range(7)] == [0, 0, 3, 6, 12, 24, 24]


def test_return_waits_while_its_election_would_be_slow(shard):
    shard.slow_until = 23

    assert [shard.seconds_until_return() for _ in range(2)] == [20, 0]


def test_declined_transfers_add_no_wait(shard):
    assert [shard.seconds_until_return(new_terms=0, lags_at=[0]) for _ in range(4)] == [1] * 4


def test_wait_begins_again_whenever_the_node_lags(lost_twice):
    assert lost_twice.seconds_until_return(lags_at=range(0, 101, 2)) == 103


def test_losses_are_forgotten_after_five_minutes(lost_twice):
    lost_twice.seconds += 300

    assert lost_twice.seconds_until_return() == 0


def test_restart_ends_the_wait(lost_twice):
    lost_twice.processes["n1"] += 1

    assert lost_twice.seconds_until_return() == 0


def test_new_placement_ends_the_wait(lost_twice):
    lost_twice.placement.version += 1

    assert lost_twice.seconds_until_return() == 0


def test_draining_leader_does_not_wait(lost_twice):
    lost_twice.catalog.nodes["n2"].state, lost_twice.slow_until = "draining", 10_000

    assert lost_twice.seconds_until_return() == 0
