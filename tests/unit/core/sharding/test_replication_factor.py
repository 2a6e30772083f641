"""The manager raises and lowers the replication factor of a running cluster."""

import pytest

from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import SetReplicationFactor
from aegis_replication.shard import Site
from tests.support.sharded_group_lab import ShardedGroupLab


def test_replication_factor_above_available_nodes_is_refused():
    cluster = ShardedGroupLab(4)
    cluster.kill("n4")
    cluster.pass_time(2000)

    replies = {factor: cluster.manage(SetReplicationFactor(factor)) for factor in (5, 4)}

    assert cluster.catalog.sharding.replication_factor == 3
    assert "add 1 more first" in replies[5][1][1]
    assert "unreachable or have no room (n4)" in replies[4][1][1]
    assert cluster.manage(SetReplicationFactor(0))[0] == wire.INVALID


@pytest.mark.long
def test_a_lower_factor_drops_unreachable_replicas_first():
    cluster = ShardedGroupLab(5, replication_factor=5)
    cluster.put(b"k", b"v")
    cluster.kill("n2")
    cluster.pass_time(2000)

    cluster.manage(SetReplicationFactor(3))
    cluster.rest()

    assert (len(cluster.holders()), cluster.get(b"k")) == (3, b"v")


@pytest.mark.long
def test_a_lower_factor_keeps_the_spread_over_zones_without_copying():
    sites = {f"n{number}": Site(zone=zone) for number, zone in enumerate("aaabc", 1)}
    cluster = ShardedGroupLab(5, sites=sites, replication_factor=5)

    cluster.manage(SetReplicationFactor(3))
    cluster.rest()

    assert (cluster.holders(), cluster.catalog.moves) == (["n1", "n4", "n5"], 0)
