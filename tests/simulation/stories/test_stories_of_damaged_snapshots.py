"""Recovery of a node whose snapshot is corrupt, with and without intact peers."""

from random import Random

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.replica.lending import Lending
from aegis_replication.errors import OutcomeUnknown
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.faults.bit_rot import BitRot
from tests.support import variants

SMALL_SNAPSHOTS = RaftConfig(snapshot_threshold=10, trailing_entries=0)
SNAPSHOTS = "disk/data/snapshots"


def at_work(nodes: int = 3, *, seed: int, config: RaftConfig = SMALL_SNAPSHOTS, writes: int = 25) -> Cluster:
    """Return a cluster whose nodes all have snapshots, and logs that begin after them."""
    cluster = Cluster(nodes, seed=seed, config=config)
    for number in range(writes):
        cluster.put(f"k{number}", str(number))
    cluster.recover()
    return cluster


def snapshot_of(cluster: Cluster, node: str) -> tuple[str, int]:
    """Return the path and size of a node's newest snapshot."""
    files = cluster.hosts[node].disk.durable_files(SNAPSHOTS)
    path = max(files, key=lambda name: int(name.removesuffix(".snap").rpartition("-")[2]))
    return path, files[path]


def spoil(cluster: Cluster, node: str, at: float = 0.5) -> str:
    """Flip a bit in a node's snapshot, at the fraction `at` of its length, and return its path."""
    path, size = snapshot_of(cluster, node)
    assert cluster.hosts[node].disk.flip(path, int(at * size), 3)
    return path


def follower(cluster: Cluster) -> str:
    return next(node for node in cluster.nodes if node != cluster.leader())


def lacks_state(cluster: Cluster, node: str) -> bool:
    return cluster.hosts[node].replica(1).raft.repair.lacks_state


@pytest.mark.promise("Damaged data is detected")
@variants.quick("trailer")
@pytest.mark.parametrize("at", [0.0, 0.02, 0.5, 0.999], ids=["magic", "head", "piece", "trailer"])
def test_node_with_damaged_snapshot_gets_state_from_leader(at: float) -> None:
    cluster = at_work(seed=1)
    node = follower(cluster)
    cluster.stop(node)
    path = spoil(cluster, node, at)

    cluster.start(node)
    said, index = cluster.hosts[node].replica(1).raft.repair.describe(), cluster.hosts[node].replica(1).raft.applied_to
    cluster.recover()

    others = " and ".join(other for other in cluster.nodes if other != node).replace(" and ", ", ")
    assert said == f"the state up to entry {index} is damaged on this disk: waiting for {others}"
    assert any(f"{path}: damaged at byte" in line for line in cluster.trace.story(last=100_000))
    assert not lacks_state(cluster, node)
    assert cluster.get("k3", at=node, anywhere=True) == b"3"


@pytest.mark.long
def test_missing_snapshot_is_repaired_like_damaged_one() -> None:
    cluster = at_work(seed=2)
    node = follower(cluster)
    cluster.stop(node)
    path, _ = snapshot_of(cluster, node)
    spoil(cluster, node)
    cluster.hosts[node].disk.unlink(path)
    cluster.hosts[node].disk.sync_directory(SNAPSHOTS)

    cluster.start(node)
    missing = lacks_state(cluster, node)
    cluster.recover()

    assert missing
    assert not lacks_state(cluster, node)


@pytest.mark.long
def test_node_awaiting_snapshot_repair_still_helps_form_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    """The third node is down, and the leader's own snapshot may be older than the damaged one."""
    monkeypatch.setattr(Lending, "ask", lambda *_: None)  # or the node might have a state before the election
    cluster = at_work(seed=3)
    leader = cluster.leader()
    node, away = (each for each in cluster.nodes if each != leader)
    for number in range(3):
        cluster.put("more", str(number))
    for each in cluster.nodes:
        cluster.crash(each, losing="unsynced")
    spoil(cluster, node)

    cluster.start(node)
    cluster.run(5_000)
    alone = cluster.hosts[node].replica(1).raft
    assert (alone.role, lacks_state(cluster, node)) == ("follower", True)
    cluster.start(leader)
    cluster.put("with two", "1")
    cluster.wait_until(lambda: not lacks_state(cluster, node), "state")

    assert cluster.leader() == leader
    assert away not in [each for each in cluster.nodes if cluster.hosts[each].is_up]
    assert cluster.get("more", at=node, anywhere=True) == b"2"


@pytest.mark.long
def test_leader_takes_new_snapshot_if_damaged_one_was_newer() -> None:
    cluster = at_work(seed=4)
    node = follower(cluster)
    leading = cluster.hosts[cluster.leader()].replica(1)
    cluster.hosts[cluster.leader()].disk.full = True  # only the follower can save its next snapshot
    for _ in range(15):
        cluster.put("k", "v")
    cluster.hosts[cluster.leader()].disk.full = False
    cluster.run(600)
    cluster.stop(node)
    spoil(cluster, node)

    cluster.start(node)
    wanted, before = cluster.hosts[node].replica(1).raft.applied_to, leading.snapshots.newest
    cluster.recover()

    after = leading.snapshots.newest
    assert before is not None
    assert after is not None
    assert before.index < wanted <= after.index
    assert not lacks_state(cluster, node)


def test_single_node_with_damaged_snapshot_refuses_to_start() -> None:
    cluster = at_work(1, seed=5)
    cluster.stop("a")
    path = spoil(cluster, "a")
    disk = cluster.hosts["a"].disk

    cluster.start("a")
    refused, why = cluster.hosts["a"].state, str(cluster.hosts["a"].damage)
    kept = snapshot_of(cluster, "a")[0]
    disk.put_back()
    cluster.start("a")

    assert refused == "refused"
    assert f"{path}: damaged at byte" in why
    assert kept == path
    assert cluster.get("k3") == b"3"


@pytest.mark.long
def test_one_restored_snapshot_repairs_cluster_with_all_snapshots_damaged() -> None:
    cluster = at_work(seed=6)
    for node in cluster.nodes:
        cluster.stop(node)
        spoil(cluster, node)

    for node in cluster.nodes:
        cluster.start(node)
    with pytest.raises(OutcomeUnknown):
        cluster.put("lost", "1")
    said = cluster.hosts["a"].replica(1).raft.repair.describe()
    cluster.stop("c")
    cluster.hosts["c"].disk.put_back()
    cluster.start("c")
    cluster.recover()

    assert said.endswith("is damaged on this disk: waiting for b, c, none of which has an intact copy now")
    assert cluster.get("k3") == b"3"
    assert not any(lacks_state(cluster, node) for node in cluster.nodes)


@pytest.mark.long
def test_leader_replaces_its_damaged_snapshot_before_sending() -> None:
    cluster = at_work(seed=7)
    leader, node = cluster.leader(), follower(cluster)
    cluster.stop(node)
    cluster.run(1_000)  # the leader keeps no log for it any more
    for number in range(30):
        cluster.put(f"k{number}", "new")
    cluster.run(100)
    spoil(cluster, leader)
    before = cluster.hosts[leader].replica(1).snapshots.newest

    cluster.start(node)
    cluster.recover()

    after = cluster.hosts[leader].replica(1).snapshots.newest
    assert cluster.faults["rot_sent_snapshot"] == 1
    assert (cluster.leader(), cluster.hosts[leader].is_up) == (leader, True)
    assert before is not None
    assert after is not None
    assert after.index >= before.index
    assert cluster.get("k3", at=node, anywhere=True) == b"new"


@pytest.mark.long
def test_damaged_entry_compacted_on_leader_is_repaired_in_idle_cluster() -> None:
    """The leader remembers that the node acknowledged it, and later ones."""
    cluster = at_work(seed=8)
    leader, node = cluster.leader(), follower(cluster)
    host = cluster.hosts[node]
    host.disk.full = True  # no space for a snapshot: its log stays
    for number in range(15):
        cluster.put(f"k{number}", "new")
    cluster.run(200)
    host.disk.full = False
    forgotten = cluster.hosts[leader].replica(1).raft.log.base.index
    path, offset, _ = BitRot(cluster, Random(1))._locate_entry_payloads(host, 1)[forgotten - 2]
    cluster.crash(node, losing="nothing")
    cluster.crash(next(each for each in cluster.nodes if each not in (leader, node)))
    host.disk.flip(path, offset, 1)

    cluster.start(node)
    damaged = host.replica(1).raft.repair.damaged
    cluster.wait_until(lambda: not host.replica(1).raft.repair.is_needed, "whole log")

    assert damaged == 1
    assert cluster.leader() == leader
