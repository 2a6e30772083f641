"""Stories of a node that returns empty under its old name, and is interrupted while it copies the log.

The entries that it has by then describe a time in which that name meant its lost directory.
"""

import pytest

from aegis_replication._base.ids import CATALOG_GROUP, FIRST_SHARD
from aegis_replication._core.consensus.changes import AddLearner, Remove
from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.protocol.management import MoveReplica
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation import Cluster
from aegis_replication.simulation.cluster import GROUP
from aegis_replication.simulation.shards.cluster import ShardedCluster, order

ONE_ENTRY_PER_APPEND = RaftConfig(append_bytes_max=1)


def raft(cluster: Cluster, node: str, group: int = GROUP) -> Raft:
    return cluster.hosts[node].replica(group).raft


def add(cluster: Cluster, node: str) -> None:
    assert cluster.administer(AddLearner(node, cluster.hosts[node].peer_info.peer_address, promote=True))


def wait_until_voter(cluster: Cluster, node: str) -> None:
    def is_voter() -> bool:
        leader = raft(cluster, cluster.leader())
        return leader.may_reconfigure and leader.configuration.is_voter(node)

    cluster.wait_until(is_voter, f"promotion of {node}")


def grow(cluster: Cluster, nodes: str) -> None:
    for node in nodes:
        cluster.add_node(node)
        add(cluster, node)
        wait_until_voter(cluster, node)


def replace_disk(cluster: Cluster, node: str, *, joins: bool) -> None:
    """Remove `node`, and add it again with an empty disk. It is not started yet."""
    cluster.wipe(node)
    assert cluster.administer(Remove(node))
    host = cluster.hosts[node]
    host.is_initial_voter, host.listening_ms = not joins, 0.0 if joins else 1_000.0
    add(cluster, node)
    cluster.run(500.0)


def interrupt(cluster: Cluster, node: str, index: int, group: int = GROUP) -> None:
    """Kill `node` and cut it off, once it has `index` entries of `group` on its disk."""

    def has_entry() -> bool:
        return group in cluster.hosts[node].groups.replicas and raft(cluster, node, group).log.durable >= index

    cluster.wait_until(has_entry, f"entry {index} on {node}")
    cluster.crash(node, losing="nothing")
    cluster.isolate(node)


def assert_whole(cluster: Cluster, node: str) -> None:
    """Check that `node` becomes a voter with all writes once the faults have ended."""
    cluster.recover()
    wait_until_voter(cluster, node)
    assert cluster.get("owner", at=node, anywhere=True) == b"ada"
    cluster.check()


@pytest.mark.promise("A vote belongs to a data directory")
@pytest.mark.parametrize("joins", [True, False], ids=["join", "peers"])
@pytest.mark.parametrize("index", [1, 2, 3, 6])
def test_replaced_first_node_does_not_elect_itself_during_its_catch_up(index: int, joins: bool) -> None:
    """Entry 1 makes it the only voter, entry 2 is its first no-op, and entry 3 names its lost directory."""
    cluster = Cluster(1, seed=1, config=ONE_ENTRY_PER_APPEND)
    for number in range(5):
        cluster.put("owner", f"nobody {number}")
    grow(cluster, "bc")
    cluster.put("owner", "ada")
    replace_disk(cluster, "a", joins=joins)

    cluster.start("a")
    interrupt(cluster, "a", index)
    cluster.start("a")
    assert (raft(cluster, "a").log.last_index, raft(cluster, "a").configuration.voters) == (index, ("a",))
    cluster.run(3_000.0)

    assert raft(cluster, "a").voted_for is None
    assert_whole(cluster, "a")


def test_replaced_late_founder_does_not_elect_a_voter_that_has_never_met_it() -> None:
    """The configurations from before the late founder's start name no directory for it."""
    cluster = Cluster(3, seed=1, config=ONE_ENTRY_PER_APPEND)
    cluster.wipe("c")
    cluster.put("owner", "nobody")
    cluster.run(500.0)
    last_of_a = raft(cluster, "a").log.last_index
    cluster.start("c")  # which waits for the handshakes of all founders
    cluster.crash("a", losing="nothing")
    cluster.put("owner", "somebody")
    cluster.run(500.0)
    grow(cluster, "de")
    cluster.put("owner", "ada")
    replace_disk(cluster, "c", joins=True)

    cluster.start("c")
    interrupt(cluster, "c", last_of_a)
    cluster.heal()
    for node in "bde":
        cluster.crash(node, losing="nothing")
    cluster.start("a")
    cluster.start("c")
    assert "c" not in raft(cluster, "c").configuration.incarnations
    cluster.run(3_000.0)

    assert cluster.current_leader(GROUP) is None
    assert_whole(cluster, "c")


@pytest.mark.parametrize("index", [1, 2, 4])
def test_replaced_first_node_elects_itself_neither_in_the_catalog_nor_in_its_former_shard(index: int) -> None:
    sharding = Sharding(shard_count=1, replication_factor=1, auto_rebalance=False)
    cluster = ShardedCluster(1, sharding, seed=1, config=ONE_ENTRY_PER_APPEND)
    cluster.put("owner", "nobody")
    for node in "bc":
        cluster.add_node(node)
        assert cluster.administer(cluster.join_request(node))
        cluster.recover()
    assert cluster.administer(order(MoveReplica(FIRST_SHARD, "a", "b")))
    cluster.recover()
    cluster.put("owner", "ada")
    cluster.wipe("a")
    assert cluster.administer(Remove("a"))
    cluster.hosts["a"].is_initial_voter = False
    assert cluster.administer(cluster.join_request("a"))
    cluster.start("a")

    for group in (CATALOG_GROUP, FIRST_SHARD):
        if group == FIRST_SHARD:
            assert cluster.administer(order(MoveReplica(FIRST_SHARD, "b", "a")))
        interrupt(cluster, "a", index, group)
        cluster.start("a")
        cluster.run(3_000.0)

        copy = raft(cluster, "a", group)
        assert (copy.log.last_index, copy.configuration.voters, copy.voted_for) == (index, ("a",), None)
        cluster.recover()
    assert (cluster.leader(FIRST_SHARD), cluster.get("owner")) == ("a", b"ada")
    cluster.check()
