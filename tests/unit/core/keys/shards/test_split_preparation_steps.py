"""Tests of what a leader announces and frees while it prepares a split, without a cluster."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.keys.shards.preparation import SplitPreparation
from aegis_replication._core.replica.effects import Effects, FreeMemory
from aegis_replication._core.sharding.shard_machine import Release, Split
from aegis_replication._core.sharding.splitting_replica import SplittingReplica
from aegis_replication.log import FORMAT_SHARDING
from aegis_replication.shard.reports import PrepareSplit
from tests.support.merged_shards import apply

SHARD, REQUEST = 2, PrepareSplit(5, 1, "range", b"m")


def preparation_of(machine, entry_format=FORMAT_SHARDING):
    raft = SimpleNamespace(is_leader=True, configuration=SimpleNamespace(format=entry_format, voters=("n1", "n2")))
    return SplitPreparation(SimpleNamespace(raft=raft, node="n1", group=SHARD, now_ms=0), machine.inner)


def advance(preparation, revision=REQUEST.order):
    """Return the effects of one step under a catalog that has no split order."""
    catalog = SimpleNamespace(revision=revision, placements={SHARD: SimpleNamespace(split=None)})
    preparation.advance(catalog, effects := Effects())
    return effects


def test_withdrawn_order_ends_the_preparation():
    preparation = preparation_of(machine := shard_machine())
    preparation.begin(REQUEST)

    advance(preparation, REQUEST.order + 1)

    assert (preparation.request, machine.inner.store.divided) == (None, None)


def test_undivided_store_is_freed_only_after_the_release():
    preparation = preparation_of(machine := shard_machine())
    preparation.begin(REQUEST)
    apply(machine, Split("range", b"m"))
    assert advance(preparation).snapshot_requests == []

    apply(machine, Release())

    assert [type(each) for each in advance(preparation).snapshot_requests] == [FreeMemory]


@pytest.mark.parametrize(("term", "campaigns"), [(1, True), (2, False)])
def test_new_replica_campaigns_at_once_only_if_no_other_has_begun_the_first_election(term, campaigns):
    raft = Mock(term=term, log=Mock(term_at=lambda index: 1), config=Mock(heartbeat_interval_ms=50))
    replica = Mock(raft=raft, node="n1", _placement=Mock(shard=Mock(voters=("n1", "n2"))))

    SplittingReplica._campaign_first(replica)

    assert raft.campaign_soon.called is campaigns
