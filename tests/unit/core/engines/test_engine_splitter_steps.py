"""Tests of the measurements by the leader of an engine's shard."""

from unittest.mock import Mock

import pytest

from aegis_replication._core.engines.shards.machine import Range
from aegis_replication._core.engines.shards.splitter import EngineSplitter
from aegis_replication.log import FORMAT_HIGHEST
from aegis_replication.shard.catalog import Catalog, CatalogNode, Placement, Sharding, SplitOrder
from aegis_replication.shard.map import Shard


class Leader:
    """The splitter of a shard whose engine reports no sizes."""

    def __init__(self, order=None, *, needs_lift=False, **sharding):
        replica = Mock(group=2, applied=1, now_ms=0.0, commands=Mock(pauses=(), dry_runs=None))
        replica.commands.parts.measure_files = None
        replica.raft.configurations.current.needs_lift = needs_lift
        replica.raft.configuration.format = FORMAT_HIGHEST
        replica.raft.log.bytes_between.return_value = 0
        shard = Mock(published_range=Range(b"", None), pruning_ms=0.0)
        shard.measure_key_runs = lambda checks_all: iter(())
        self.splitter, self.sizings = EngineSplitter(replica, shard, self, None), 0
        placement = Placement(Shard(2, b"", None, 1, ("n1",)), ("n1",), split=order)
        self.catalog = Catalog(1, Sharding(shard_count=1, **sharding), {"n1": CatalogNode()}, {2: placement})

    def start_read(self, read, on_done):
        self.sizings += 1
        read()
        on_done(Mock(error=None, took_ms=1.0), None)

    def advance(self):
        return self.splitter.advance(self.catalog)


@pytest.mark.parametrize(("split_bytes", "sizings"), [(0, 0), (10_000, 1)])
def test_shard_is_sized_only_if_it_may_split_by_size(split_bytes, sizings):
    (leader := Leader(split_bytes=split_bytes)).advance()

    assert leader.sizings == sizings


@pytest.mark.parametrize(("strategy", "failed_order"), [("hash", 0), ("range", 7)])
def test_only_a_hash_shard_has_a_split_point_without_sizes(strategy, failed_order):
    (leader := Leader(SplitOrder(7), strategy=strategy)).advance()

    assert (leader.sizings, leader.splitter.failed_order) == (1, failed_order)


def test_new_order_discards_the_sizing_of_the_last_one():
    (leader := Leader(SplitOrder(7), strategy="range")).advance()
    leader.catalog, leader.start_read = Leader(SplitOrder(8), strategy="range").catalog, Mock()

    assert leader.advance()
    assert leader.splitter.failed_order == 0


@pytest.mark.parametrize("news", ["applied entry", "order"])
def test_splitter_rests_during_a_write_until_it_is_applied_or_a_split_is_ordered(news):
    leader = Leader(split_bytes=10_000, strategy="range")
    replica = leader.splitter._replica
    leader.advance()
    replica.applied = replica.commands.applied = 2
    replica.raft.log.last_index = 3
    leader.advance()

    replica.now_ms += 60_000  # the pause after the first sizing is over
    leader.advance()
    assert leader.sizings == 1

    if news == "order":
        leader.catalog = Leader(SplitOrder(7), strategy="range").catalog
    else:
        replica.applied = replica.commands.applied = 3
    leader.advance()
    assert leader.sizings == 2


def test_order_waits_until_the_revision_is_lifted():
    leader = Leader(SplitOrder(7), needs_lift=True)

    assert (leader.advance(), leader.sizings) == (False, 0)
