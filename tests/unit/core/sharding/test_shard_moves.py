"""Tests of replica moves: no voting replica is lost, and no deleted replica counts towards a majority."""

import pytest
from msgspec.structs import replace

from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply
from aegis_replication._core.consensus.peer_info import PeerInfo
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.admin import Transfer
from aegis_replication._core.protocol.management import MoveReplica, encode_management
from aegis_replication._core.replica.effects import SaveSnapshot
from aegis_replication._core.replica.events import Received
from aegis_replication.shard.reports import Report
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab, put_body


@pytest.fixture
def cluster():
    """Five nodes and one shard, on n1, n2 and n3. n5 leads the catalog."""
    cluster = ShardedGroupLab(5, auto_rebalance=False)
    cluster.admin(Transfer("n5"))
    cluster.put(b"key", b"first")
    return cluster


def ask_to_move(cluster, source, target):
    return cluster.ask("n5", wire.MANAGE, 0, encode_management(MoveReplica(SHARD, source, target)))


@pytest.mark.long
def test_move_copies_shard_and_deletes_old_replica(cluster):
    cluster.move("n1", "n4")
    cluster.rest()

    assert cluster.holders() == ["n2", "n3", "n4"]
    assert (cluster.leader(SHARD), cluster.get(b"key")) == ("n4", b"first")
    assert SHARD not in cluster.disks["n1"].recover()
    assert cluster.ask("n1", wire.COMMAND, SHARD, put_body(b"key", b"")) == (
        wire.MOVED,
        [[SHARD, b"", None, 1, ["n4", "n2", "n3"]]],
    )


@pytest.mark.long
def test_peer_admission_uses_cluster_membership_not_shard_membership(cluster):
    for _ in range(5):
        cluster.raft(cluster.leader(SHARD)).transfer()
        cluster.run()
    cluster.move("n3", "n4")
    core = cluster.cores["n1"]
    newest = core.home.raft.configurations.newest

    assert cluster.raft("n1").configurations.newest > newest == core.peer_info.configuration
    assert core.peer_refusal("n5", cluster.cores["n5"].peer_info) is None
    assert "not a member" in core.peer_refusal("n9", PeerInfo(9, configuration=newest, is_sharded=True)).reason


@pytest.mark.long
def test_stale_catalog_does_not_bootstrap_moved_shard_again(cluster):
    """The node can't save the catalog. If it deleted its replica, it would restart as a holder without a replica."""
    cluster.holds = lambda name, request: name == "n3" and isinstance(request, SaveSnapshot)
    cluster.move("n3", "n4")
    revision = cluster.cores["n3"].catalog.revision

    cluster.kill("n3")
    cluster.holds = lambda name, request: False
    cluster.start("n3")

    assert cluster.cores["n3"].catalog.revision == revision
    assert cluster.raft("n3").log.last_index > 1
    cluster.until(lambda: "n3" not in cluster.holders())
    cluster.kill("n3")
    cluster.writes.clear()
    cluster.start("n3")
    cluster.pass_time(500)
    assert not [write for name, write in cluster.writes if (name, write.group) == ("n3", SHARD)]


@pytest.mark.long
def test_a_wiped_node_votes_in_no_shard(cluster, monkeypatch):
    """n2 lacks a write that n1 and n3 acknowledged. n3's new directory reads the catalog from its first entry on."""
    cluster.cut("n2", SHARD)
    cluster.put(b"key", b"second")
    cluster.drops = lambda source, target, group, message: group == SHARD
    cluster.pass_time(300)
    cluster.kill("n3")
    assert cluster.admin(Remove("n3"))[0] == wire.OK
    cluster.until(lambda: cluster.catalog.nodes["n3"].is_removed)
    before_wipe = cluster.raft("n5", 0).log.last_index

    def drops(source, target, group, message):
        return group and "n1" in (source, target)

    def withhold_the_next_revision(source, target, group, message, deliver=cluster._not_dropped):
        if target == "n3" and not group and isinstance(message, AppendEntries):
            message = replace(message, entries=[each for each in message.entries if each.index <= before_wipe + 1])
        return deliver(source, target, group, message)

    cluster.drops = drops
    monkeypatch.setattr(cluster, "_not_dropped", withhold_the_next_revision)
    cluster.join("n3", voter=False)
    cluster.pass_time(1500)

    assert cluster.cores["n3"].catalog.held_by("n3") == [SHARD], "the old catalog names it"
    assert cluster.leader(SHARD) is None
    monkeypatch.undo()
    cluster.heal()
    cluster.rest()
    assert (len(cluster.holders()), cluster.get(b"key")) == (3, b"second")


@pytest.mark.long
def test_partitioned_replica_catches_up_after_all_peers_were_replaced(cluster):
    cluster.cut("n3", SHARD)
    cluster.move("n1", "n4")
    cluster.move("n2", "n5")
    cluster.put(b"key", b"second")

    cluster.heal()
    cluster.pass_time(1000)

    assert cluster.raft("n3").configuration.voters == ("n3", "n4", "n5")
    assert cluster.raft("n3").log.last == cluster.raft("n4").log.last


@pytest.mark.long
def test_move_back_is_refused_until_target_has_newest_catalog(cluster):
    """n3 hasn't yet seen that the shard left it. If the shard returned first, n3 would then delete a voter."""
    cluster.cut("n4", SHARD)
    assert cluster.manage(MoveReplica(SHARD, "n3", "n4"))[0] == wire.OK
    cluster.pass_time(500)
    assert "n3" in cluster.holders(), "it counts until n4 has caught up"
    cluster.holds = lambda name, request: name == "n3" and isinstance(request, SaveSnapshot)
    cluster.heal()
    cluster.rest()

    status, detail = ask_to_move(cluster, "n4", "n3")

    assert status == wire.CHANGE_REFUSED
    assert "n3 doesn't have the newest catalog yet" in detail[1]


@pytest.mark.long
def test_late_ack_from_deleted_replica_is_ignored(cluster):
    raft = cluster.raft("n1")
    late = AppendReply(raft.term, 0, raft.log.last_index)
    cluster.move("n3", "n4")
    cluster.cut("n3", SHARD)

    for _ in range(4):
        ask_to_move(cluster, "n4", "n3")
        cluster.pass_time(500)
    cluster.cores["n1"].handle(Received("n3", SHARD, late))

    assert not raft.current_role.replication.matches.get("n3")
    cluster.heal()
    cluster.move("n4", "n3")
    assert cluster.raft("n3").log.last == raft.log.last


@pytest.mark.long
def test_empty_replica_does_not_elect_stale_candidate(cluster):
    """n2 still considers n3 a voter, but n3's up-to-date replica was deleted and replaced by an empty one."""
    cluster.cut("n2", SHARD)
    cluster.put(b"key", b"second")
    cluster.move("n3", "n4")
    lagging = {"n2", "n3"}
    cluster.drops = lambda source, target, group, message: group and (source in lagging) != (target in lagging)

    assert cluster.manage(MoveReplica(SHARD, "n4", "n3"))[0] == wire.OK
    cluster.pass_time(1500)

    assert not cluster.raft("n2").is_leader
    assert cluster.raft("n3").log.last_index == 0
    cluster.heal()
    cluster.rest()
    assert (cluster.holders(), cluster.get(b"key")) == (["n1", "n2", "n3"], b"second")


@pytest.mark.long
def test_leader_with_stale_catalog_does_not_undo_move(cluster):
    cluster.cut("n2", 0)
    cluster.move("n3", "n4")

    cluster.raft("n1").transfer("n2")
    cluster.pass_time(1000)

    assert cluster.leader(SHARD) == "n2"
    assert cluster.raft("n2").configuration.members == {"n1", "n2", "n4"}


@pytest.mark.long
def test_late_disk_completions_for_deleted_replica_are_ignored(cluster):
    cluster.holds = lambda name, answer: (name, answer.group) == ("n3", SHARD)
    cluster.put(b"key", b"second")
    cluster.move("n3", "n4")
    cluster.pass_time(3500)
    assert "hasn't been deleted yet" in ask_to_move(cluster, "n4", "n3")[1][1]

    cluster.holds = lambda name, answer: False
    for answer in cluster.held:
        cluster.cores["n3"].handle(answer)
    cluster.move("n4", "n3")

    assert len(cluster.held) > 1
    assert cluster.raft("n3").log.durable == cluster.raft("n1").log.last_index


def test_shards_serve_after_a_restart_without_the_catalogs_majority(cluster):
    cluster.kill(*cluster.initial_voters)

    cluster.start("n1")
    cluster.start("n2")

    assert (cluster.get(b"key"), cluster.leader()) == (b"first", None)
    assert cluster.ask("n1", wire.ROUTES, 0, b"")[1][2] == [[SHARD, b"", None, 1, ["n1", "n2", "n3"]]]


@pytest.mark.long
def test_replica_report_message_round_trips(cluster):
    sent = []
    cluster.drops = lambda source, target, group, message: source == "n1" and sent.append(message)
    cluster.pass_time(400)
    report = next(message for message in sent if isinstance(message, Report))

    packet = wire.encode_message(0, report)

    assert wire.decode_message(packet[4], packet[5:]) == (0, report)
    assert report.replicas[SHARD].keys == 1
