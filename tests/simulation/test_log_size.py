"""Simulated nodes keep their logs within the documented bound, which the simulator checks after each turn."""

from aegis_replication.simulation import Cluster
from aegis_replication.simulation.cluster import CALM_CONFIG
from aegis_replication.simulation.disk import DiskSpeed


def test_log_stays_bounded_under_continuous_slow_flushes() -> None:
    config = CALM_CONFIG.replace(snapshot_threshold=10, trailing_entries=5)
    cluster = Cluster(3, seed=1, config=config, speed=DiskSpeed(4.0), flush_aside=True, segment_bytes=16 * 1024)
    leader = cluster.leader()

    for _ in range(600):
        cluster.send("key", bytes(1000), at=leader)
        cluster.run(2.0)

    for host in cluster.hosts.values():
        assert host.storage._wal.segment_ids[0] > 10
