"""A replica that replays its log leaves the lead and the reads to others, and says so."""

from contextlib import contextmanager

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.status import StatusReport
from aegis_replication._core.replica.effects import Purpose
from aegis_replication._server.node.probes import Readiness, replica_status
from aegis_replication._server.observability.rows import own_problems
from aegis_replication.simulation._engines import EngineCluster, EngineKind, EngineSubject
from aegis_replication.simulation._machine_tasks import SimulatedTasks


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(SimulatedTasks, "slow_share", 0.0)
    monkeypatch.setattr("aegis_replication.simulation._machine_tasks._STUCK_SECONDS", 1e9)  # no other handover
    config = RaftConfig(election_timeout=(150, 300), heartbeat_interval=50)
    cluster = EngineCluster(3, config=config, machine=EngineSubject(EngineKind(is_transactional=False, readers=2)))
    cluster.increment("n")
    cluster.run(200)
    return cluster


def roles(cluster):
    leader = cluster.leader()
    return leader, *sorted(set(cluster.nodes) - {leader})


def replica(cluster, node):
    return cluster.hosts[node].replica(1)


@contextmanager
def replaying(cluster, node, ms=600):
    cluster.crash(node, losing="unsynced")
    cluster.start(node)
    with cluster.hosts[node].process.tasks.held(Purpose.COMMAND):
        cluster.run(ms)
        yield


def signs(cluster, node):
    """Return whether the status, the list of members and the readiness probe each show a replay."""
    report = StatusReport(node, groups={"1": replica_status(replica(cluster, node))})
    return [
        "replaying" in str(own_problems(report, None)),
        not replica(cluster, cluster.leader()).administration.members().find(node).is_level,
        "replaying" in Readiness().check_node(cluster.hosts[node].groups, is_draining=False)["applied"],
    ]


def test_handover_passes_over_a_replaying_node(cluster):
    leader, current, restarted = roles(cluster)
    with replaying(cluster, restarted):
        replica(cluster, leader).hand_over()
        cluster.run(200)
        assert cluster.leader() == current


def test_replaying_node_leaves_an_election_to_the_other(cluster):
    leader, restarted, current = roles(cluster)
    with replaying(cluster, restarted):
        cluster.crash(leader)
        assert cluster.leader() == current


def test_replaying_node_keeps_a_leadership_that_was_transferred_to_it(cluster):
    leader, _, restarted = roles(cluster)
    with replaying(cluster, restarted):
        replica(cluster, leader).raft.transfer(restarted)
        cluster.run(3_500)
        assert cluster.leader() == restarted


def test_last_resort_leads_only_until_another_node_has_replayed(cluster):
    leader, first, second = roles(cluster)
    with replaying(cluster, first), replaying(cluster, second):
        cluster.crash(leader)
        cluster.run(4_000)
        assert cluster.leader() in (first, second)
        cluster.start(leader)
        cluster.wait_until(lambda: replica(cluster, leader).raft.is_leader, "handover")


def test_nodes_that_restart_together_elect_a_leader_at_once(cluster):
    first, second, third = cluster.nodes
    with replaying(cluster, first, 0), replaying(cluster, second, 0), replaying(cluster, third, 1_000):
        assert any(replica(cluster, node).raft.is_leader for node in cluster.nodes)


def test_all_checks_show_a_replay_until_it_ends(cluster):
    *_, restarted = roles(cluster)
    with replaying(cluster, restarted):
        assert signs(cluster, restarted) == [True] * 3
    cluster.run(300)
    assert signs(cluster, restarted) == [False] * 3


def test_follower_behind_a_slow_command_is_not_replaying(cluster):
    *_, follower = roles(cluster)
    with cluster.hosts[follower].process.tasks.held(Purpose.COMMAND):
        cluster.increment("n")
        cluster.run(700)
        assert signs(cluster, follower) == [False] * 3
