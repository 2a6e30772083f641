"""Tests that a node that returns after a long absence is identified correctly and catches up.

Each of these sequences once lost a write or stalled a cluster.
"""

import pytest

from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.cluster import GROUP


def raft(cluster: Cluster, node: str) -> Raft:
    return cluster.hosts[node].replica(GROUP).raft


def add(cluster: Cluster, node: str) -> None:
    """Add a node without naming its incarnation, as operators do, and give it time to become a voter."""
    assert cluster.administer(AddLearner(node, cluster.hosts[node].peer_info.peer_address, promote=True))
    cluster.run(3_000.0)


def test_incarnation_is_recorded_when_removed_node_is_added_again() -> None:
    """No new handshake took place, so after a later disk loss the empty node was accepted as the old voter."""
    cluster = Cluster(3, seed=2, config=RaftConfig())
    cluster.put("k", "old")
    assert cluster.administer(Transfer("a"))
    cluster.run(1_000.0)

    assert cluster.administer(Remove("c"))
    cluster.run(1_000.0)
    add(cluster, "c")

    assert raft(cluster, "a").configuration.incarnations["c"] == cluster.hosts["c"].incarnation
    cluster.wipe("c")
    assert "doesn't have the node's earlier votes" in cluster.hosts["b"].judge_peer(cluster.hosts["c"])


@pytest.mark.long
def test_returning_node_follows_leader_that_was_removed_and_added_again() -> None:
    """The node once applied the removal, and then dropped all messages from the leader that would have undone it."""
    cluster = Cluster(3, seed=1, config=RaftConfig())
    cluster.put("k", "1")
    assert cluster.administer(Transfer("b"))
    cluster.run(500.0)
    cluster.crash("c", losing="nothing")
    cluster.add_node("d")
    add(cluster, "d")
    assert cluster.administer(Remove("a"))
    for number in range(60):
        cluster.put(f"k{number}", "x" * 50_000)  # several appends
    add(cluster, "a")
    assert cluster.administer(Remove("d"))
    cluster.retire("d")
    assert cluster.administer(Transfer("a"))

    cluster.recover()
    cluster.crash("b", losing="nothing")

    cluster.put("k", "2")
    assert raft(cluster, "c").leader == "a"


@pytest.mark.long
def test_node_restored_from_older_disk_catches_up_without_reads() -> None:
    """Round numbers distinguish a stale rejection from lost entries, and once only reads started new rounds."""
    cluster = Cluster(3, seed=3)
    cluster.put("k", "1")
    cluster.run(500.0)
    node, third = [name for name in cluster.nodes if name != cluster.leader()]
    cluster.stop(node)
    copy = cluster.hosts[node].disk.copy()
    cluster.start(node)
    remember = cluster.watch.on_disk_copied(node)
    for number in range(30):
        cluster.put(f"k{number}", "1")

    cluster.crash(node, losing="nothing")
    remember()
    cluster.faults["older_copy"] += 1
    cluster.hosts[node].renew(copy, cluster.hosts[node].incarnation)
    cluster.start(node)
    for number in range(5):
        cluster.put(f"w{number}", "1")
    cluster.run(1_000.0)
    cluster.crash(third)

    cluster.put("x", "1")
