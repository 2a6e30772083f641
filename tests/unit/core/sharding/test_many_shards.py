"""With many shards on a node, heartbeats are rare and leave together, and a killed leader is still replaced soon."""

import pytest

from aegis_replication._core.consensus.messages import AppendEntries
from tests.support.sharded_group_lab import ShardedGroupLab


@pytest.mark.long
def test_heartbeats_of_many_shards_are_infrequent_and_synchronized():
    cluster, sent = ShardedGroupLab(shards=64), []
    cluster.pass_time(400)  # the first heartbeat of a new leader is off the grid
    cluster.drops = lambda *packet: sent.append((cluster.now_ms, *packet))

    cluster.pass_time(1000)

    times = [at for at, _, _, group, message in sent if group and isinstance(message, AppendEntries)]
    assert (len(set(times)), len(times)) == (5, 5 * 64 * 2)


@pytest.mark.long
def test_killed_leader_is_replaced_before_scaled_election_timeout():
    cluster = ShardedGroupLab(shards=64)
    assert cluster.raft("n2").config.election_timeout_min_ms == 600

    cluster.kill("n1")
    cluster.pass_time(300, step_ms=5)

    assert set(cluster.leader_counts()) == {"n2", "n3"}


def test_timeouts_shrink_when_more_nodes_share_the_shards():
    cluster = ShardedGroupLab(shards=32, auto_rebalance=False)
    assert cluster.raft("n1").config.heartbeat_interval_ms == 100

    cluster.join("n4")
    cluster.rest()

    assert cluster.raft("n1").config.heartbeat_interval_ms == 50
    assert cluster.raft("n1", 0).config.heartbeat_interval_ms == 50
