"""Bugs of other systems with replicas that have moved away, or that return empty. See tests/known-bugs.md."""

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication._core.protocol.management import MergeShard, MoveReplica, SplitShard
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.shards.cluster import ShardedCluster, order

SHARD, UPPER = 2, 3  # the first shard begins on the first nodes, and a leads it; a split of it makes the other
CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50)


def started(nodes: str, *, factor: int = 3, config: RaftConfig = CONFIG) -> ShardedCluster:
    """Return a cluster with one shard, which holds the key "z". The last node leads the catalog."""
    sharding = Sharding("range", replication_factor=factor, auto_rebalance=False, adaptive=False)
    cluster = ShardedCluster(len(nodes), sharding, config=config)
    cluster.put("z", "old")
    cluster.recover()
    assert cluster.administer(Transfer(nodes[-1]))
    return cluster


def move(cluster: ShardedCluster, shard: int, source: str, target: str) -> None:
    """Move a replica, and wait until the move is complete. Unlike `recover`, this ends no fault."""
    assert cluster.administer(order(MoveReplica(shard, source, target)))
    cluster.wait_until(lambda: cluster.catalog.placements[shard].is_settled, "end of the move")


def holds(cluster: ShardedCluster, node: str, shard: int) -> bool:
    """Return whether a node has a replica of the shard, in memory or on its disk."""
    return shard in cluster.hosts[node].groups.replicas or shard in cluster.watch.shards_on_disk(node)


def test_replica_that_was_replaced_while_its_node_was_down_is_deleted() -> None:
    """tikv pull 10352: a replica that had missed its removal stayed for a long time."""
    cluster = started("abcd")
    cluster.crash("c")
    move(cluster, SHARD, "c", "d")
    cluster.start("c")
    assert holds(cluster, "c", SHARD)

    cluster.recover()

    assert not holds(cluster, "c", SHARD)


def test_replica_that_was_replaced_before_a_merge_is_deleted_after_it() -> None:
    """tikv#15919: a removed replica stayed after its shard had merged."""
    cluster = started("abcd")
    assert cluster.administer(order(SplitShard(SHARD, 1, b"m")))
    cluster.recover()
    cluster.crash("c")
    for shard in (SHARD, UPPER):
        move(cluster, shard, "c", "d")
    assert cluster.administer(order(MergeShard(UPPER)))
    cluster.wait_until(lambda: UPPER not in cluster.catalog.placements, "end of the merge")
    cluster.start("c")
    assert holds(cluster, "c", UPPER)

    cluster.recover()

    assert not holds(cluster, "c", UPPER)
    assert not holds(cluster, "c", SHARD)


def test_messages_of_a_stale_replica_do_not_recreate_a_deleted_one() -> None:
    """cockroach pull 1865, tikv#10533: a vote request recreated a deleted replica, which then granted it."""
    cluster = started("abcde")
    cluster.isolate("c")
    move(cluster, SHARD, "c", "d")
    move(cluster, SHARD, "b", "e")
    cluster.wait_until(lambda: not holds(cluster, "b", SHARD), "deleted replica")

    cluster.heal()
    cluster.partition(["c"], "ade")
    cluster.run(15 * cluster.period_ms)  # longer than the pause in which a deleted replica can't be opened again

    stale = cluster.hosts["c"].replica(SHARD).raft
    assert (stale.configuration.voters, stale.is_leader) == (("a", "b", "c"), False)
    assert not holds(cluster, "b", SHARD)


def test_former_sole_replica_that_returns_empty_does_not_elect_itself() -> None:
    """openraft pull 2002, for a shard: the node keeps its directory, so its incarnation doesn't tell the two apart."""
    cluster = started("abc", factor=1, config=CONFIG.replace(max_entries_per_request=1))
    move(cluster, SHARD, "a", "b")
    cluster.put("z", "new")
    cluster.recover()
    host = cluster.hosts["a"]

    assert cluster.administer(order(MoveReplica(SHARD, "b", "a")))
    cluster.wait_until(
        lambda: SHARD in host.groups.replicas and host.replica(SHARD).raft.configuration.voters == ("a",),
        "copy of the entries in which a is the only voter",
    )
    cluster.partition(["a"], ["b"])
    cluster.run(3_000)

    assert host.replica(SHARD).raft.configuration.voters == ("a",)
    assert not host.replica(SHARD).raft.is_leader
    cluster.recover()
    assert cluster.get("z") == b"new"
