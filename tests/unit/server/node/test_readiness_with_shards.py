"""A shard affects a node's readiness from the time it has caught up until it moves away."""

from aegis_replication._core.protocol.management import MoveReplica
from aegis_replication._server.node.probes import Readiness
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab


def test_shard_counts_for_readiness_only_once_it_has_caught_up() -> None:
    cluster, readiness = ShardedGroupLab(4, auto_rebalance=False), Readiness()

    def failed_checks() -> list[str]:
        return [name for name, why in readiness.check_node(cluster.cores["n4"], is_draining=False).items() if why]

    cluster.cut("n4", SHARD)
    cluster.manage(MoveReplica(SHARD, "n3", "n4"))
    cluster.until(lambda: "n4" in cluster.holders())
    arriving = failed_checks()
    cluster.heal()
    cluster.rest()
    arrived = failed_checks()
    cluster.cut("n4", SHARD)
    cluster.until(lambda: cluster.raft("n4").leader is None)

    assert (arriving, arrived, failed_checks()) == ([], [], ["leader"])
