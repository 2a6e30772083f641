"""Scripted membership changes on a simulated cluster. Each step checks the invariants."""

import pytest

from aegis_replication._core.consensus.changes import AddLearner, Demote, Promote, Remove, Replace
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.admin import Jointly, Transfer
from aegis_replication.errors import Unavailable
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.cluster import GROUP

SMALL_SNAPSHOTS = RaftConfig(snapshot_threshold=10, trailing_entries=0)


def configuration(cluster: Cluster, node: str = ""):
    return cluster.hosts[node or cluster.leader()].replica(GROUP).raft.configuration


def knows_everybody(cluster: Cluster) -> bool:
    """Return whether every node's log records the incarnation of every member."""
    wanted = {name: host.incarnation for name, host in cluster.hosts.items()}
    return all(host.replica(GROUP).raft.configurations.oldest.incarnations == wanted for host in cluster.hosts.values())


def join(cluster: Cluster, name: str, *, promote: bool = True) -> bool:
    host = cluster.add_node(name)
    told = host.peer_info
    return cluster.administer(AddLearner(name, told.peer_address, told.incarnation, promote=promote))


def test_empty_learner_catches_up_if_it_first_hears_its_leader_during_a_pause() -> None:
    cluster = Cluster(1, seed=1)
    cluster.put("k", "v")
    learner = cluster.add_node("b")
    cluster.crash("b")
    assert cluster.administer(AddLearner("b", "b.test:7481", learner.incarnation, promote=False))

    cluster.pause("a")
    cluster.start("b")
    cluster.run(100.0)
    learner.connect_with(cluster.hosts["a"])  # as a delayed packet does
    cluster.resume("a")
    cluster.run(2_000.0)

    assert configuration(cluster, "b").learners == ("b",)


def others(cluster: Cluster) -> list[str]:
    return [node for node in cluster.nodes if node != cluster.leader()]


@pytest.mark.long
def test_new_node_is_promoted_to_voter_automatically() -> None:
    cluster = Cluster(3, seed=1)
    cluster.put("k", "1")

    assert join(cluster, "d")
    cluster.recover()

    assert configuration(cluster, "d").voters == ("a", "b", "c", "d")


@pytest.mark.long
def test_new_node_catches_up_by_snapshot() -> None:
    cluster = Cluster(3, seed=2, config=SMALL_SNAPSHOTS)
    for number in range(100):
        cluster.put(f"k{number}", "v")

    assert join(cluster, "d")
    cluster.recover()

    replica = cluster.hosts["d"].replica(GROUP)
    assert replica.snapshots.newest is not None
    assert replica.raft.configuration.voters == ("a", "b", "c", "d")


@pytest.mark.long
def test_replacing_dead_voter_restores_fault_tolerance() -> None:
    cluster = Cluster(3, seed=3)
    cluster.put("k", "1")
    dead = others(cluster)[0]
    cluster.crash(dead)
    new = cluster.add_node("d")

    assert cluster.administer(Replace(dead, "d", new.peer_info.peer_address, new.incarnation))
    cluster.wait_until(lambda: dead not in configuration(cluster).members, "new voter in its place")
    cluster.crash(next(node for node in others(cluster) if node != "d"))

    assert configuration(cluster).voters == tuple(sorted({*"abcd"} - {dead}))
    assert cluster.get("k") == b"1"


@pytest.mark.long
def test_stopped_node_rejoins_after_all_other_voters_were_replaced() -> None:
    """It knows none of the current members, but accepts them because their configuration is newer."""
    cluster = Cluster(3, seed=4)
    cluster.put("k", "1")
    sleeper = others(cluster)[0]
    for name in "defg":
        assert join(cluster, name)
        cluster.wait_until(lambda name=name: name in configuration(cluster).voters, "new voter")
    cluster.crash(sleeper)
    for old_voter in [node for node in "abc" if node != sleeper]:
        assert cluster.administer(Remove(old_voter))
        cluster.crash(old_voter)
        cluster.hosts[old_voter].is_retired = True
    cluster.put("k", "2")

    cluster.start(sleeper)
    cluster.recover()

    assert configuration(cluster, sleeper).voters == tuple(sorted({sleeper, *"defg"}))
    cluster.check()


def test_a_removed_leader_hands_over_without_losing_a_write() -> None:
    cluster = Cluster(3, seed=5)
    cluster.put("k", "1")
    removed = cluster.leader()

    assert cluster.administer(Remove(removed))
    cluster.wait_until(lambda: cluster.leader() != removed, "another leader", within_ms=500)

    assert cluster.put("k", "2") == 2
    assert removed not in configuration(cluster).members


@pytest.mark.long
def test_leader_removed_while_partitioned_steps_down_after_heal() -> None:
    """Without CheckQuorum it could stay leader forever, because no node sends to a removed one."""
    cluster = Cluster(4, seed=3, config=RaftConfig(check_quorum=False))
    cluster.put("k", "1")
    removed = cluster.leader()
    cluster.isolate(removed)
    cluster.wait_until(lambda: cluster.leader() != removed, "another leader")
    assert cluster.administer(Remove(removed))
    raft = cluster.hosts[removed].replica(GROUP).raft
    assert raft.is_leader

    cluster.heal()
    cluster.wait_until(lambda: not raft.is_leader, "leader that has learnt of its removal")

    assert removed not in configuration(cluster).members
    cluster.recover()
    cluster.check()


@pytest.mark.promise("A cluster rejects a node that could corrupt its data")
def test_wiped_voter_does_not_count_towards_majority() -> None:
    """A bug of other systems: with one voter down, a wiped voter and the third must not form a majority."""
    cluster = Cluster(3, seed=6)
    cluster.put("k", "1")
    cluster.wait_until(lambda: knows_everybody(cluster), "known directories")
    wiped, away = others(cluster)
    cluster.crash(away)
    cluster.wipe(wiped)
    cluster.start(wiped)

    with pytest.raises(Unavailable):
        cluster.get("k", within_ms=3_000)
    cluster.start(away)

    assert cluster.get("k") == b"1"
    assert cluster.faults["wiped_refused"] > 0


@pytest.mark.long
def test_wiped_voter_rejoins_after_remove_and_add() -> None:
    cluster = Cluster(3, seed=7)
    cluster.put("k", "1")
    cluster.wait_until(lambda: knows_everybody(cluster), "known directories")
    wiped = others(cluster)[0]
    cluster.wipe(wiped)
    cluster.start(wiped)

    assert cluster.administer(Remove(wiped))
    assert cluster.administer(AddLearner(wiped, promote=True))
    cluster.recover()

    assert wiped in configuration(cluster).voters
    cluster.wait_until(lambda: knows_everybody(cluster), "known directories")
    cluster.check()


@pytest.mark.long
def test_restarted_learner_follows_leader_with_new_incarnation() -> None:
    """Found by seed 63: the learner knew only the voter's old directory, and refused its leader for ever."""
    cluster = Cluster(3, seed=8)
    cluster.put("k", "1")
    assert join(cluster, "d", promote=False)
    cluster.wait_until(lambda: knows_everybody(cluster), "known directories")
    cluster.crash("d")
    wiped = others(cluster)[0] if others(cluster)[0] != "d" else others(cluster)[1]
    cluster.wipe(wiped)
    cluster.start(wiped)
    assert cluster.administer(Remove(wiped))
    assert cluster.administer(AddLearner(wiped, promote=True))
    cluster.wait_until(lambda: wiped in configuration(cluster).voters, "voter")
    assert cluster.administer(Transfer(wiped)) or cluster.leader() == wiped

    cluster.start("d")
    cluster.recover()

    assert cluster.hosts["d"].replica(GROUP).raft.leader == cluster.leader() == wiped


def test_transfer_makes_target_the_leader() -> None:
    cluster = Cluster(3, seed=9)
    cluster.put("k", "1")
    target = others(cluster)[1]

    assert cluster.administer(Transfer(target))

    assert cluster.leader() == target
    assert cluster.get("k") == b"1"


@pytest.mark.long
def test_leadership_returns_to_the_highest_priority() -> None:
    cluster = Cluster(3, seed=10, priorities={"a": 1, "b": 9, "c": 0})
    cluster.wait_until(lambda: cluster.leader() == "b", "preferred leader", within_ms=20_000)
    cluster.crash("b")
    cluster.put("k", "1")
    assert cluster.leader() == "a"

    cluster.start("b")

    cluster.wait_until(lambda: cluster.leader() == "b", "preferred leader", within_ms=20_000)


def test_promote_and_transfer_to_unknown_node_are_refused() -> None:
    cluster = Cluster(3, seed=11)
    cluster.put("k", "1")
    before = configuration(cluster).voters

    assert not cluster.administer(Promote("z"))
    assert not cluster.administer(Transfer("z"))

    assert configuration(cluster).voters == before


def test_joint_change_survives_leader_crash_at_each_step() -> None:
    """A leader that is elected between the two steps completes the change, or else the change never happened."""
    for seed in range(20, 26):
        cluster = Cluster(3, seed=seed)
        cluster.put("k", "1")
        demoted = others(cluster)[0]
        leader = cluster.leader()
        cluster.run(50.0 + seed)
        cluster.hosts[leader].disk.cut_at = cluster.hosts[leader].disk.calls + 1 + seed % 4
        cluster.administer(Jointly(Demote(demoted)))
        cluster.recover()

        assert not configuration(cluster).is_joint
        assert {configuration(cluster, node).voters for node in cluster.nodes} == {configuration(cluster).voters}
        cluster.check()


@pytest.mark.long
def test_restarted_voter_follows_new_leader_that_joined_by_snapshot() -> None:
    """The snapshot predates the new node, whose handshakes must nevertheless announce the newer configuration."""
    cluster = Cluster(3, seed=12, config=SMALL_SNAPSHOTS)
    for number in range(100):
        cluster.put(f"k{number}", "v")
    away = others(cluster)[0]
    cluster.crash(away)

    assert join(cluster, "d")
    cluster.wait_until(lambda: "d" in configuration(cluster).voters, "new voter")
    assert cluster.administer(Transfer("d"))
    cluster.start(away)
    cluster.recover()

    assert cluster.leader() == "d"
    assert configuration(cluster, away).voters == ("a", "b", "c", "d")


@pytest.mark.long
def test_removing_caught_up_voter_is_refused_while_another_lags() -> None:
    cluster = Cluster(3, seed=13, config=SMALL_SNAPSHOTS)
    lagging, level = others(cluster)
    cluster.crash(lagging)
    for number in range(100):
        cluster.put(f"k{number}", "v")
    cluster.start(lagging)
    cluster.run(5.0)

    refused = not cluster.administer(Remove(level))
    cluster.recover()
    cluster.run(500.0)

    assert refused
    assert cluster.administer(Remove(level))


@pytest.mark.parametrize("order", ["abc", "acb", "bac", "bca", "cab", "cba"])
def test_initial_voters_form_a_cluster_in_any_order_of_starts(order: str) -> None:
    """The files of deploy/ give each initial voter the list of peers. Two of them then form a majority."""
    first, second, last = order
    cluster = Cluster(3)
    cluster.wipe(second)
    cluster.wipe(last)
    cluster.run(5_000.0)
    cluster.start(second)
    cluster.run(5_000.0)
    cluster.start(last)
    cluster.put("k", "1")

    cluster.crash(first)

    assert cluster.get("k") == b"1"
