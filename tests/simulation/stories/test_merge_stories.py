"""Scripted crashes of a simulated sharded cluster at each step of a merge."""

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.config import RaftConfig
from aegis_replication._core.protocol.management import MergeShard, SplitShard
from aegis_replication.shard.catalog import Sharding
from aegis_replication.simulation.host import Host
from aegis_replication.simulation.shards.clients import ShardWorkload
from aegis_replication.simulation.shards.cluster import ShardedCluster, order
from aegis_replication.simulation.workload import Ask, put_request, read_request
from aegis_replication.state_machine.commands import GetMany

RECEIVER, DONOR = 2, 3
CONFIG = RaftConfig(election_timeout=(150, 200), heartbeat_interval=50)


@pytest.mark.long
@pytest.mark.parametrize("step", ["freezing", "staging", "taking over", "freeing"])
def test_merge_under_load_survives_a_crash_of_the_leader(step: str) -> None:
    cluster = ShardedCluster(3, Sharding("range", auto_rebalance=False, adaptive=False), config=CONFIG)
    cluster.put("z", "a value that fills several blocks" * 100)
    cluster.recover()
    assert cluster.administer(order(SplitShard(RECEIVER, 1, b"r5")))
    cluster.recover()
    workload, crashed = ShardWorkload(cluster.ranges, skew=0.0), []
    client = cluster.add_client(1, workload.choose, pause_ms=5.0, timeout_ms=200.0, depth=2)
    client.map = cluster.shards

    def crash_once(host: Host, taken: str) -> None:
        if taken == step and not crashed:
            crashed.append(host.node)
            cluster.clock.after(3.0, cluster.crash, host.node)

    cluster.watch.on_step = crash_once
    client.begin()
    cluster.run(200)
    assert cluster.administer(order(MergeShard(DONOR)))
    cluster.wait_until(lambda: bool(crashed), f"node that is {step}")
    cluster.run(1_000)
    client.stopped = True
    cluster.recover(within_ms=10_000)

    cluster.check()
    assert ([shard.id for shard in cluster.shards], cluster.catalog.heirs) == ([RECEIVER], {DONOR: RECEIVER})
    assert cluster.journal.acknowledged > 10


def test_every_acknowledged_write_to_the_donor_reaches_the_receiver() -> None:
    cluster = ShardedCluster(3, Sharding("range", auto_rebalance=False, adaptive=False), config=CONFIG)
    cluster.put("z", "a value that fills several blocks" * 100)
    cluster.recover()
    assert cluster.administer(order(SplitShard(RECEIVER, 1, b"r5")))
    cluster.recover()
    donor, keys = cluster.shards[DONOR], []

    def put_a_new_key(*_: object) -> Ask:
        keys.append(b"z%d" % len(keys))
        return replace(put_request(DONOR, keys[-1], b"written"), generation=donor.generation)

    client = cluster.add_client(1, put_a_new_key, pause_ms=0.5, timeout_ms=200.0, depth=4)
    client.begin()
    cluster.wait_until(lambda: cluster.journal.acknowledged > 20, "steady writes")
    assert cluster.administer(order(MergeShard(DONOR)))
    cluster.wait_until(lambda: bool(cluster.catalog.heirs), "end of the merge")
    client.stopped = True
    cluster.recover(within_ms=10_000)

    read_all = read_request(RECEIVER, GetMany(tuple(keys)), keys)
    assert any(cluster.ask(replace(read_all, generation=cluster.shards[RECEIVER].generation)))
    cluster.check()
