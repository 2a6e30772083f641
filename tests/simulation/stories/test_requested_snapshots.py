"""Requests of `aegis snapshot take` that arrive at any moment: under load, during transfers, splits and crashes."""

import pytest

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.management import SplitShard
from aegis_replication._core.replica.events import StoreChanged
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.shards.clients import ShardWorkload
from aegis_replication.simulation.shards.cluster import ShardedCluster, order
from aegis_replication.simulation.store_engine import SimulatedEngine
from tests.support.variants import long, quick

SHARD = 2
CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50)


def replicas_of(cluster: ShardedCluster) -> list:
    return [(host, each) for host in cluster.hosts.values() if host.is_up for each in host.groups.replicas.values()]


def request_snapshot(host, replica, index: int) -> None:
    """Do what a node does on a request, and check that no entry was discarded without a saved snapshot."""
    replica.snapshots.discard_log(index)
    host.process.receive(StoreChanged())
    newest = replica.snapshots.newest
    assert replica.raft.log.base.index <= (newest.index if newest else 0)


@quick("disk-0")
@pytest.mark.parametrize("seed", [0, *long(*range(1, 6))])
@pytest.mark.parametrize("store", ["memory", "disk"])
def test_requested_snapshots_lose_no_write(store: str, seed: int) -> None:
    cluster = ShardedCluster(3, Sharding("range", auto_rebalance=False, adaptive=False), config=CONFIG, seed=seed)
    for node, host in cluster.hosts.items():
        cluster.crash(node, losing="nothing")
        host.disk.store = SimulatedEngine() if store == "disk" else None
        cluster.start(node)
    cluster.put("z", "a value that fills several chunks" * 100)
    cluster.recover()
    random, seen = cluster.clock.random("this story"), set()
    client = cluster.add_client(1, ShardWorkload(cluster.ranges, skew=0.0).choose, pause_ms=10.0, timeout_ms=200.0)
    client.map = cluster.shards

    def request_during_transfer() -> bool:
        for host, replica in replicas_of(cluster):
            states = {"sending": replica.sending.transfers, "restoring": replica.commands.status.restoring}
            if state := next((name for name, is_so in states.items() if is_so and name not in seen), None):
                seen.add(state)
                request_snapshot(host, replica, replica.raft.log.committed)
        return len(seen) == 2

    def keep_requesting() -> None:
        for host, replica in replicas_of(cluster):
            # A request to the leader can restart a transfer, which would never finish at this rate.
            is_sender = seen == {"sending"} and replica.raft.is_leader
            if random.random() < 0.2 and not is_sender:
                request_snapshot(host, replica, max(replica.raft.log.committed + random.randint(-5, 1), 0))
        if not client.stopped:
            cluster.clock.after(random.uniform(1.0, 10.0), keep_requesting)

    client.begin()
    keep_requesting()
    lagging = next(node for node in cluster.nodes if node != cluster.leader(SHARD))
    last = cluster.hosts[lagging].replica(SHARD).raft.log.last.index
    cluster.crash(lagging)
    cluster.wait_until(
        lambda: all(host.replica(SHARD).raft.log.base.index > last for host, _ in replicas_of(cluster)), "compaction"
    )
    cluster.start(lagging)
    cluster.wait_until(request_during_transfer, "transfer of a snapshot")
    assert cluster.administer(order(SplitShard(SHARD, 1, b"r5")))
    cluster.wait_until(lambda: len(list(cluster.shards)) == 2, "split")
    cluster.run(100)
    for node in cluster.nodes:
        cluster.crash(node, losing="unsynced")
    client.stopped = True
    cluster.recover()

    goals = [(host, replica, replica.raft.log.committed) for host, replica in replicas_of(cluster)]
    for _ in range(2):  # the first request saves a snapshot, and the second discards the log
        for goal in goals:
            request_snapshot(*goal)
        cluster.run(200)
    assert [replica.raft.log.base.index >= index for _, replica, index in goals] == [True] * 9
    cluster.check()
    assert cluster.journal.acknowledged > 10
