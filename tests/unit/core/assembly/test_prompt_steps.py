"""Tests of a sharded node's immediate and delayed steps."""

from unittest.mock import Mock, patch

from msgspec.structs import replace

from aegis_replication._core.consensus.raft import Raft
from aegis_replication._core.keys.shards.replica import ShardReplica
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import SplitShard, encode_management
from aegis_replication._core.replica.events import PeerConnected, Received
from aegis_replication._core.sharding import reconciliation
from aegis_replication._core.sharding.catalog_machine import catalog_of
from aegis_replication.log import EntryId
from aegis_replication.shard.reports import PrepareSplit, Report
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab


def cluster_of(size):
    return ShardedGroupLab(size, replication_factor=size, strategy="range")


def test_split_reaches_all_nodes_without_waiting_for_a_heartbeat():
    cluster = cluster_of(2)
    cluster.send(cluster.leader(), wire.MANAGE, 0, encode_management(SplitShard(SHARD, 1, b"m")))
    cluster.run()

    cluster.until(lambda: any(each.replicas[SHARD].state.generation > 1 for each in cluster.cores.values()))

    assert [each.replicas[SHARD].state.generation for each in cluster.cores.values()] == [2, 2]
    cluster.until(lambda: cluster.catalog.splits)
    assert [catalog_of(each.home.machine).splits for each in cluster.cores.values()] == [1, 1]


def test_replica_prepares_for_an_announced_split():
    node = cluster_of(1).cores["n1"]

    node.handle(Received("n2", SHARD, request := PrepareSplit(1, 1, "range", b"m")))

    assert node.replicas[SHARD].preparation.request == request


def test_store_is_flushed_while_a_split_is_only_ordered(monkeypatch):
    generations = set()
    monkeypatch.setattr(ShardReplica, "prepare_for_split", lambda replica: generations.add(replica.state.generation))

    cluster_of(1).split(b"m")

    assert 1 in generations


def test_report_is_repeated_on_a_new_connection_to_the_leader():
    cluster = cluster_of(3)
    follower = min(cluster.cores.keys() - {leader := cluster.leader(), cluster.leader(SHARD)})
    cluster.sent.clear()

    cluster.cores[follower].handle(PeerConnected(leader, cluster.cores[leader].peer_info))
    cluster.run()

    assert [each[:2] for each in cluster.sent if type(each[3]) is Report] == [(follower, leader)]


def test_transfer_to_the_preferred_leader_is_retried_only_after_a_pause(monkeypatch):
    cluster = cluster_of(1)
    monkeypatch.setattr(reconciliation, "is_at_rest", lambda *_: False)
    monkeypatch.setattr(reconciliation, "transfer_to_preferred_leader", transfer := Mock(return_value=True))

    cluster.pass_time(4000, step_ms=100)

    assert transfer.call_count == 2


def test_replica_that_moves_away_is_closed():
    cluster = ShardedGroupLab(2, replication_factor=1)
    replica = cluster.cores["n1"].replicas[SHARD]

    with patch.object(ShardReplica, "close", autospec=True, side_effect=ShardReplica.close) as close:
        cluster.move("n1", "n2")

    assert [each.args[0] for each in close.call_args_list] == [replica]


def test_groups_campaign_early_in_the_term_in_which_the_cluster_was_sharded(monkeypatch):
    cluster = cluster_of(1)
    node, shard = cluster.cores["n1"], cluster.cores["n1"].replicas[SHARD]
    converted = replace(node.home.raft.configuration, sharded_at=EntryId(shard.raft.term, 1))
    monkeypatch.setattr(Raft, "configuration", property(lambda _: converted), raising=False)
    monkeypatch.setattr(Raft, "campaign_soon", campaign := Mock())

    node.handle(PeerConnected("n2", node.peer_info))

    campaign.assert_called_once_with(0)
    assert shard.is_new  # so it campaigns once its state is loaded
