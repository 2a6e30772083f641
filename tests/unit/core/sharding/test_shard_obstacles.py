"""Tests of the cluster manager with full disks, unreachable or draining nodes, and single replicas."""

from unittest.mock import patch

import msgspec
import pytest

from aegis_replication._core.consensus.changes import AddLearner, Remove, Replace
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import SetLease, Transfer
from aegis_replication._core.protocol.management import Describe, MoveReplica, SetNodeState, encode_management
from aegis_replication._core.replica.events import DiskSpaceChanged
from aegis_replication._core.sharding import decisions, reconciliation
from aegis_replication.shard.backups import Pause
from tests.support import variants
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab


def fill_disk(cluster, name, free_bytes=1_000_000):
    cluster.cores[name].handle(DiskSpaceChanged(free_bytes, "the disk is full"))
    cluster.pass_time(400)


@pytest.mark.long
def test_wiped_node_cannot_replace_learner_holding_only_replica():
    cluster = ShardedGroupLab(1, replication_factor=1)
    cluster.put(b"key", b"value")
    cluster.join("n2", voter=False)
    cluster.rest()
    cluster.move("n1", "n2")
    cluster.kill("n2")

    status, _ = cluster.admin(AddLearner("n2", incarnation=999))
    cluster.pass_time(2000)
    notes = cluster.overview.notes
    cluster.start("n2")
    cluster.admin(AddLearner("n2", incarnation=cluster.disks["n2"].identity.incarnation))
    cluster.pass_time(1000)

    assert cluster.holders() == ["n2"]
    assert (status, cluster.get(b"key")) == (wire.CHANGE_REFUSED, b"value")
    assert notes[0] == "1 of 1 shards have no majority, and can't be repaired or moved: start n2"


@pytest.mark.long
def test_draining_node_transfers_leadership_while_preferred_leader_is_down():
    cluster = ShardedGroupLab()
    cluster.kill("n1")
    cluster.until(lambda: cluster.leader(SHARD))
    name = cluster.leader(SHARD)

    cluster.manage(SetNodeState(name, "draining"))

    cluster.until(lambda: cluster.leader(SHARD) not in (name, None))


@variants.quick("True")
@pytest.mark.parametrize("has_stopped", [False, True])
def test_leadership_returns_to_the_preferred_leader_unless_it_has_just_stopped(has_stopped):
    cluster = ShardedGroupLab()
    cluster.raft("n1").transfer("n2")
    with patch.object(reconciliation, "transfer_to_preferred_leader", return_value=False):
        cluster.pass_time(400)
    assert cluster.leader(SHARD) == "n2"

    if has_stopped:
        cluster.kill("n1")

    assert reconciliation.transfer_to_preferred_leader(cluster.raft("n2"), cluster.catalog) != has_stopped


@pytest.mark.long
def test_draining_node_receives_no_unreplicated_shard():
    cluster = ShardedGroupLab(3, 2, replication_factor=1)
    cluster.manage(SetNodeState("n3", "draining"))

    cluster.manage(SetNodeState("n2", "leaving"))
    cluster.rest()

    assert cluster.leader_counts() == {"n1": 2}


@pytest.mark.long
def test_node_with_full_disk_is_not_made_leader():
    cluster = ShardedGroupLab()
    cluster.admin(Transfer("n3"))
    fill_disk(cluster, "n1")

    cluster.manage(SetNodeState("n3", "draining"))
    cluster.rest()

    assert (cluster.leader(), cluster.leader(SHARD)) == ("n2", "n2")
    assert "the disk of n1 is full" in cluster.overview.notes[0]


@pytest.mark.long
def test_move_to_node_whose_disk_fills_can_be_reversed():
    cluster = ShardedGroupLab(4)
    cluster.cut("n4", SHARD)
    cluster.manage(MoveReplica(SHARD, "n3", "n4"))
    fill_disk(cluster, "n4")

    cluster.move("n4", "n3")

    assert cluster.holders() == ["n1", "n2", "n3"]


@pytest.mark.long
def test_a_node_too_full_to_follow_the_catalog_can_be_decommissioned():
    cluster = ShardedGroupLab(4)
    fill_disk(cluster, "n3", free_bytes=0)

    cluster.manage(SetNodeState("n3", "leaving"))

    cluster.until(lambda: "n3" not in cluster.catalog.nodes)


@pytest.mark.long
def test_learner_with_free_disk_space_replaces_removed_voter():
    cluster = ShardedGroupLab()
    for name in ("n4", "n5"):
        cluster.join(name, voter=False)
    cluster.rest()
    fill_disk(cluster, "n4", free_bytes=0)

    cluster.admin(Remove("n3"))

    cluster.until(lambda: cluster.raft("n1", 0).configuration.voters == ("n1", "n2", "n5"))


@pytest.mark.long
def test_an_idle_manager_makes_no_plans(monkeypatch):
    cluster = ShardedGroupLab()
    monkeypatch.delattr(decisions, "plan")

    cluster.pass_time(1000)

    assert cluster.overview.is_at_rest


def test_replacing_two_replicas_of_one_shard_at_once_is_refused():
    cluster = ShardedGroupLab()
    assert cluster.admin(Replace("n2", "n4"))[0] == wire.OK

    assert "shard 2 (on n1, n2, n3) would have no majority" in str(cluster.admin(Replace("n3", "n5")))


@pytest.mark.long
def test_leadership_stabilizes_when_all_voters_have_full_disks():
    cluster = ShardedGroupLab()
    cluster.cut("n1", SHARD)
    for name in ("n3", "n2"):
        fill_disk(cluster, name)
    cluster.until(lambda: cluster.leader(SHARD) in ("n2", "n3"))
    fill_disk(cluster, "n1")

    cluster.heal()
    cluster.rest()

    assert cluster.leader(SHARD) != "n1"


@variants.quick("backup")
@pytest.mark.parametrize(
    ("kind", "body"),
    [(wire.SHARD_BACKUP, msgspec.msgpack.encode(Pause(1, (0, SHARD)))), (wire.MANAGE, encode_management(Describe()))],
    ids=["backup", "shard map"],
)
def test_request_is_served_while_no_majority_has_room_for_a_revision(kind, body):
    cluster = ShardedGroupLab(shards=3)
    cluster.rest()

    for name in ("n2", "n3"):
        cluster.cores[name].handle(DiskSpaceChanged(0, "the disk is full"))
    cluster.pass_time(1500)  # n1 takes over their shards, which the catalog would record

    assert cluster.ask("n1", kind, 0, body)[0] == wire.OK


@pytest.mark.long
def test_drain_is_pending_until_a_majority_has_room_for_it():
    cluster = ShardedGroupLab()
    for name in ("n2", "n3"):
        fill_disk(cluster, name, free_bytes=100)

    _, refusal = cluster.ask("n1", wire.MANAGE, 0, encode_management(SetNodeState("n3", "draining")))
    fill_disk(cluster, "n2", free_bytes=10_000)

    assert refusal[0] == "ChangePending"
    assert "free disk space on n2, n3" in refusal[1]
    assert cluster.manage(SetNodeState("n3", "draining"))[0] == wire.OK


def test_shard_adopts_the_lease_setting_while_its_move_waits():
    cluster = ShardedGroupLab(1, replication_factor=1)
    cluster.join("n2", voter=False)
    cluster.rest()

    with patch.object(cluster.cores["n1"].replicas[SHARD], "may_move_to", return_value=False):
        cluster.manage(MoveReplica(SHARD, "n1", "n2"))
        cluster.admin(SetLease(True))
        cluster.pass_time(1000)

    assert cluster.raft("n1").configuration.members == {"n1"}
    assert cluster.raft("n1").configuration.lease_ms > 0
