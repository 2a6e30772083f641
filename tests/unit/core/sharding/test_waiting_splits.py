"""Tests of the manager's decisions while a storage engine's split waits."""

import pytest
from msgspec.structs import replace

from aegis_replication._core.sharding import decisions, splits
from aegis_replication._core.sharding.node_reports import NodeReports
from aegis_replication.shard.catalog import Catalog, CatalogNode, Placement, Sharding, SplitOrder
from aegis_replication.shard.map import Shard
from aegis_replication.shard.reports import ReplicaReport, Report

RANGES = {2: (b"", b"h"), 3: (b"h", b"p"), 4: (b"p", None)}


def view(ordered, obstacle):
    """Return the catalog and the reports of three oversized shards on n1, and of the empty node n2."""
    placements, replicas, voters = {}, {}, ("n1",)
    for shard, bounds in RANGES.items():
        order = SplitOrder(1) if shard in ordered else None
        placements[shard] = Placement(Shard(shard, *bounds, 1, voters), voters, 1, 1, voters, split=order)
        replicas[shard] = ReplicaReport(None, led_term=1, is_oversized=True, split_obstacle=obstacle if order else "")
    heard = NodeReports(300, 0)
    heard.is_weighted = True
    heard.add("n1", Report(0, 1, replicas))
    heard.add("n2", Report(0, 1, {}))
    sharding = Sharding("range", replication_factor=1, auto=True)
    return Catalog(1, sharding, dict.fromkeys(("n1", "n2"), CatalogNode()), placements), heard


@pytest.mark.parametrize("obstacle", ["", "no room"])
def test_only_orders_without_an_obstacle_hold_up_other_splits(obstacle):
    assert bool(splits.order_due_splits(*view({2, 3}, obstacle)).placements[4].split) == bool(obstacle)


@pytest.mark.parametrize("obstacle", ["", "no room"])
def test_only_orders_without_an_obstacle_hold_up_balancing(obstacle):
    assert bool(decisions.plan_moves(*view(RANGES, obstacle))) == bool(obstacle)


@pytest.mark.parametrize(("keys", "settled", "is_urgent"), [(None, 1, True), (None, 0, False), (5, 1, False)])
def test_only_the_settling_of_a_new_engine_is_urgent(keys, settled, is_urgent):
    catalog, _ = view((), "")
    catalog = catalog.with_placement(replace(catalog.placements[3], parent=2))

    assert splits.thaws_engine(catalog, Report(0, 1, {3: ReplicaReport(keys, settled_version=settled)})) == is_urgent
