"""Scripted runs in which replicas differ, or can't reproduce an entry."""

import pytest

from aegis_replication._core.consensus.changes import AddLearner
from aegis_replication._core.consensus.messages import StateDeclined
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication._core.replica.comparison import Finding
from aegis_replication.log import EntryId
from aegis_replication.simulation import Cluster
from aegis_replication.simulation._differing_engines import engine
from aegis_replication.simulation._differing_engines.cluster import DifferingCluster, DifferingSubject
from aegis_replication.simulation._engines import EngineKind
from aegis_replication.simulation.cluster import GROUP

pytestmark = pytest.mark.long


def test_outvoted_leader_acknowledges_no_write_that_it_has_logged() -> None:
    cluster = Cluster(3, seed=1)
    assert cluster.administer(Transfer("a"))
    cluster.send("k", "1", at="a")
    cluster.run(50.0)
    replica, acknowledged = cluster.hosts["a"].replica(GROUP), cluster.journal.acknowledged
    cluster.send("k", "2", at="a")
    cluster.wait_until(lambda: replica.applied < replica.raft.log.last_index, "entry")

    replica.replacement.on_finding(Finding(replica.applied, b"", is_outvoted=True, order=0))
    cluster.wait_until(lambda: not replica.raft.is_leader, "transfer")
    cluster.run(20.0)

    assert cluster.journal.acknowledged == acknowledged


class Upgrade:
    """Three engines, of which "a" leads with the old build. Only the entries in `sensitive` depend on the build."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.sensitive: set[int] = set()
        monkeypatch.setattr(engine, "is_sensitive", lambda entry: entry.index in self.sensitive)
        subject = DifferingSubject(EngineKind(is_transactional=True, readers=0), is_recorded=True)
        self.cluster, self.builds = DifferingCluster(3, seed=1, machine=subject), subject.builds
        assert self.cluster.administer(Transfer("a"))
        self.builds.of_nodes |= {"b": 1, "c": 1}
        self.cluster.send("k", "0", at="a")
        self.cluster.run(500.0)

    def log_sensitive(self, *holders: str) -> EntryId:
        """Have "a" log an entry that needs its build, and wait until `holders` have it too."""
        logs = [self.cluster.hosts[node].replica(GROUP).raft.log for node in ("a", *holders)]
        self.sensitive.add(index := logs[0].last_index + 1)
        self.cluster.send("k", str(index), at="a")
        self.cluster.wait_until(lambda: all(log.last_index == index for log in logs), "entry")
        return logs[0].last

    def kill_leader(self) -> None:
        self.cluster.crash("a", losing="nothing")
        self.builds.of_nodes["a"] = 1

    def wait_failed(self, node: str) -> None:
        self.cluster.wait_until(lambda: self.cluster.hosts[node].replica(GROUP).raft.repair.lacks_state, "failure")


def test_member_that_has_failed_at_an_earlier_entry_lets_the_last_one_be_skipped(monkeypatch) -> None:
    cluster = (upgrade := Upgrade(monkeypatch)).cluster
    upgrade.builds.of_nodes["b"] = 0
    upgrade.log_sensitive("b", "c")
    upgrade.wait_failed("c")
    cluster.isolate("c")
    cluster.run(100.0)
    upgrade.builds.of_nodes["b"] = 1
    entry = upgrade.log_sensitive("b")
    upgrade.kill_leader()
    cluster.start("a")
    upgrade.wait_failed("a")
    upgrade.wait_failed("b")

    cluster.recover()

    assert upgrade.builds.is_withdrawn[entry.index]


def test_learner_that_is_asked_for_an_entry_learns_that_it_is_committed(monkeypatch) -> None:
    cluster = (upgrade := Upgrade(monkeypatch)).cluster
    assert cluster.administer(AddLearner("d", cluster.add_node("d").peer_info.peer_address))
    cluster.run(500.0)
    entry = upgrade.log_sensitive("b", "c", "d")
    upgrade.kill_leader()
    cluster.isolate("d")
    upgrade.wait_failed("b")
    upgrade.wait_failed("c")
    cluster.run(500.0)
    assert cluster.hosts["d"].replica(GROUP).raft.log.committed < entry.index

    cluster.recover()

    assert not upgrade.builds.is_withdrawn[entry.index]  # the learner has the old build, and lends its state


def test_refusal_about_an_earlier_entry_does_not_count_for_a_withdrawal(monkeypatch) -> None:
    cluster = (upgrade := Upgrade(monkeypatch)).cluster
    entry = upgrade.log_sensitive("b", "c")
    cluster.wait_until(lambda: cluster.hosts["a"].replica(GROUP).applied == entry.index, "commit")
    upgrade.kill_leader()
    upgrade.wait_failed("b")
    upgrade.wait_failed("c")
    cluster.wait_until(lambda: cluster.hosts["b"].replica(GROUP).raft.leader is None, "timeout")
    cluster.isolate("c")
    cluster.start("a")
    lending = cluster.hosts["b"].replica(GROUP)._lending
    # A round that a lender has cut short.
    lending._wanted, lending._declined = EntryId(1, 1), dict.fromkeys("ac", StateDeclined(EntryId(1, 1), True, False))
    cluster.run(500.0)

    cluster.recover()

    assert not upgrade.builds.is_withdrawn[entry.index]
