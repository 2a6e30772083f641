"""Scripted tests for read anomalies known from other systems. Each step checks the invariants."""

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.admin import SetLease, Transfer
from aegis_replication.errors import Unavailable
from aegis_replication.simulation import Cluster

CONFIG = RaftConfig(election_timeout=(150, 300), heartbeat_interval=50)


def leasing(seed: int, nodes: int = 3) -> Cluster:
    """Return a cluster whose leader holds a read lease, and in which key `k` has the value `old`."""
    cluster = Cluster(nodes, seed=seed, config=CONFIG, lease=True)
    cluster.put("k", "old")
    cluster.run(200)
    return cluster


def others(cluster: Cluster, node: str) -> list[str]:
    return [each for each in cluster.nodes if each != node]


def has_lease(cluster: Cluster, node: str) -> bool:
    host = cluster.hosts[node]
    return host.replica(1).raft.lease_until_ms > host.own_clock.now_ms


# --- every read -----------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("at", ["leader", "follower"])
def test_read_after_election_waits_for_new_leaders_first_commit(at: str) -> None:
    """Until its no-op commits, a leader doesn't know the commit index. (A read index once fell behind a write.)"""
    cluster = Cluster(3, seed=11, config=CONFIG)
    for round_ in range(5):
        cluster.put("k", str(round_))
        cluster.crash(cluster.leader(), losing="unsynced")
        leader = cluster.leader()
        node = leader if at == "leader" else next(each for each in others(cluster, leader) if cluster.hosts[each].is_up)

        seen = cluster.get("k", at=node, anywhere=True)

        assert seen == str(round_).encode()
        cluster.recover()


def test_read_after_leadership_transfer_sees_acknowledged_writes() -> None:
    cluster = Cluster(3, seed=12, config=CONFIG)
    for round_ in range(6):
        cluster.put("k", str(round_))
        target = others(cluster, cluster.leader())[round_ % 2]
        cluster.administer(Transfer(target))

        assert cluster.get("k", at=target, anywhere=True) == str(round_).encode()


@pytest.mark.long
def test_leader_paused_with_pending_follower_reads_serves_no_stale_read() -> None:
    """Late replies to a resent request once confirmed a newer read."""
    cluster = Cluster(3, seed=13, config=CONFIG)
    cluster.put("k", "old")
    sleeper = cluster.leader()
    follower = others(cluster, sleeper)[0]
    cluster.pause(sleeper)
    with pytest.raises(Unavailable):
        cluster.get("k", at=follower, anywhere=True, within_ms=20)
    with pytest.raises(Unavailable):
        cluster.get("k", at=sleeper, within_ms=20)
    cluster.put("k", "new")

    cluster.resume(sleeper)

    assert cluster.get("k", at=sleeper, anywhere=True) == b"new"
    assert cluster.get("k", at=follower, anywhere=True) == b"new"


@pytest.mark.promise("By default, a read sees every write")
def test_partitioned_follower_serves_no_linearizable_read() -> None:
    cluster = Cluster(3, seed=14, config=CONFIG)
    cluster.put("k", "old")
    lonely = others(cluster, cluster.leader())[0]
    cluster.isolate(lonely)
    cluster.put("k", "new")

    with pytest.raises(Unavailable):
        cluster.get("k", at=lonely, anywhere=True, within_ms=2_000)

    cluster.heal()
    assert cluster.get("k", at=lonely, anywhere=True) == b"new"


# --- leases ---------------------------------------------------------------------------------------------------------


def test_leader_with_lease_reads_without_contacting_followers() -> None:
    cluster = leasing(21)
    leader = cluster.leader()

    cluster.isolate(leader)

    assert cluster.get("k", at=leader, within_ms=20) == b"old"


@pytest.mark.long
def test_lease_expires_before_new_leader_is_elected() -> None:
    cluster = leasing(22)
    leader = cluster.leader()
    cluster.isolate(leader)
    cluster.put("k", "new")

    with pytest.raises(Unavailable):
        cluster.get("k", at=leader, within_ms=2_000)


@pytest.mark.long
def test_wall_clock_set_back_does_not_extend_lease() -> None:
    """Leases by the wall clock once served stale reads after it was set back."""
    cluster = leasing(23)
    leader = cluster.leader()
    cluster.isolate(leader)
    cluster.hosts[leader].settings.wall_skew_ms -= 10_000.0
    cluster.put("k", "new")

    with pytest.raises(Unavailable):
        cluster.get("k", at=leader, within_ms=2_000)


@pytest.mark.long
def test_lease_reads_stay_linearizable_under_clock_drift() -> None:
    for seed in range(24, 34):
        cluster = leasing(seed)
        leader = cluster.leader()
        for node, host in cluster.hosts.items():
            host.own_clock.set_rate(0.9 if node == leader else 1.1)
        cluster.run(300)
        leader = cluster.leader()

        cluster.isolate(leader)
        cluster.put("k", "new")

        with pytest.raises(Unavailable):
            cluster.get("k", at=leader, within_ms=500)


@pytest.mark.long
def test_lease_expires_while_leader_is_paused() -> None:
    cluster = leasing(35)
    sleeper = cluster.leader()
    cluster.pause(sleeper)
    cluster.put("k", "new")

    cluster.resume(sleeper)

    try:
        assert cluster.get("k", at=sleeper, within_ms=1_000) == b"new"
    except Unavailable:
        pass  # it leads no more, and says so


@pytest.mark.long
def test_leader_stalled_mid_request_rechecks_lease_before_replying() -> None:
    """Otherwise it would check the lease against the time at which its turn began."""
    cluster = leasing(36)
    sleeper = cluster.leader()
    cluster.hosts[sleeper].stall_ms = 3_000.0
    cluster.run(60)
    cluster.isolate(sleeper)
    cluster.put("k", "new")

    with pytest.raises(Unavailable):
        cluster.get("k", at=sleeper, within_ms=4_000)


@pytest.mark.long
def test_restarted_voter_elects_no_leader_during_old_leaders_lease() -> None:
    """The voter has forgotten its leader, and is asked for its vote immediately."""
    for seed in range(37, 47):
        cluster = leasing(seed)
        leader = cluster.leader()
        voter, deaf = others(cluster, leader)
        cluster.partition([leader], [deaf])
        cluster.run(350)  # the deaf one asks for votes by now
        cluster.partition([leader], [voter])
        cluster.crash(voter, losing="nothing")
        cluster.start(voter)

        cluster.put("k", "new")  # by a new leader; the cluster checks that the lease was over

        assert cluster.leader() != leader


def test_leadership_transfer_ends_lease_even_if_it_fails() -> None:
    cluster = leasing(47)
    leader = cluster.leader()
    target = others(cluster, leader)[0]
    assert has_lease(cluster, leader)

    cluster.cut(target, leader)
    cluster.administer(Transfer(target), within_ms=1_000)

    assert not has_lease(cluster, leader) or not cluster.hosts[leader].replica(1).raft.is_leader


def test_leases_can_be_toggled_on_running_cluster() -> None:
    cluster = Cluster(3, seed=48, config=CONFIG)
    cluster.put("k", "1")
    leader = cluster.leader()

    assert cluster.administer(SetLease(True))
    cluster.run(200)
    with_lease = has_lease(cluster, leader)
    assert cluster.administer(SetLease(False))
    cluster.run(200)

    assert with_lease
    assert not has_lease(cluster, leader)
    assert cluster.get("k") == b"1"


def test_lease_setting_survives_restart_of_all_nodes() -> None:
    cluster = leasing(49)

    for node in cluster.nodes:
        cluster.crash(node, losing="unsynced")
    cluster.recover()
    cluster.run(200)

    assert has_lease(cluster, cluster.leader())


# --- bounded staleness ------------------------------------------------------------------------------------------------


def test_follower_serves_stale_read_locally_within_bound() -> None:
    cluster = Cluster(3, seed=61, config=CONFIG)
    cluster.put("k", "old")
    follower = others(cluster, cluster.leader())[0]
    assert cluster.get("k", at=follower, staleness_ms=5_000) == b"old"

    cluster.isolate(follower)

    assert cluster.get("k", at=follower, staleness_ms=5_000, within_ms=50) == b"old"


@pytest.mark.long
def test_partitioned_follower_refuses_stale_read_beyond_bound() -> None:
    cluster = Cluster(3, seed=62, config=CONFIG)
    cluster.put("k", "old")
    follower = others(cluster, cluster.leader())[0]
    assert cluster.get("k", at=follower, staleness_ms=500) == b"old"
    cluster.isolate(follower)
    cluster.put("k", "new")
    cluster.run(1_000)

    with pytest.raises(Unavailable):
        cluster.get("k", at=follower, staleness_ms=500, within_ms=2_000)
    cluster.heal()

    assert cluster.get("k", at=follower, staleness_ms=500) == b"new"


def test_lagging_follower_contacts_leader_before_serving_stale_read() -> None:
    cluster = Cluster(3, seed=63, config=CONFIG)
    cluster.put("k", "old")
    follower = others(cluster, cluster.leader())[0]
    cluster.isolate(follower)
    cluster.put("k", "new")
    cluster.run(1_000)
    cluster.heal()

    assert cluster.get("k", at=follower, staleness_ms=300) == b"new"


@pytest.mark.long
def test_leader_serves_stale_read_locally_within_bound() -> None:
    cluster = Cluster(3, seed=64, config=CONFIG)
    cluster.put("k", "old")
    leader = cluster.leader()
    assert cluster.get("k", at=leader, staleness_ms=5_000) == b"old"

    cluster.isolate(leader)

    assert cluster.get("k", at=leader, staleness_ms=5_000, within_ms=50) == b"old"
