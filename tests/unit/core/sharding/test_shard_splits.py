"""A split loses no key and misplaces no request, whichever node lags, restarts or leaves meanwhile."""

import pytest

from aegis_replication._core.consensus.changes import Remove
from aegis_replication._core.consensus.messages import AppendEntries, AppendReply
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import MoveReplica, SetPolicy, SplitShard
from aegis_replication._core.replica.effects import SaveSnapshot
from aegis_replication._core.replica.events import Received, SnapshotFailed, SnapshotSaved
from aegis_replication._core.sharding import splits
from aegis_replication._core.sharding.shard_machine import Release, Split
from aegis_replication._keys.store.divided_rows import LoadedPiece
from aegis_replication.log import FORMAT_HIGHEST, FORMAT_PREVIOUS
from aegis_replication.shard.reports import PrepareSplit
from aegis_replication.state_machine.commands import Get, encode_command, encode_query
from tests.support import variants
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab, put_body

NEW = 3


def filled(nodes=3, **settings):
    cluster = ShardedGroupLab(nodes, strategy="range", auto_rebalance=False, **settings)
    cluster.put(b"a", b"left")
    cluster.put(b"z", b"right")
    return cluster


def order(cluster):
    assert cluster.manage(SplitShard(SHARD, 1, b"m"))[0] == wire.OK
    cluster.pass_time(50)


def order_uncommitted(cluster):
    """Make n1 append and send the split, and drop the replies."""
    cluster.drops = lambda source, target, group, message: group == SHARD and isinstance(message, AppendReply)
    order(cluster)
    assert cluster.raft("n1").log.uncommitted_bytes


def order_unsaved(cluster):
    """Split the shard while the write of the new shard's first snapshot is held on every disk."""
    cluster.holds = lambda name, request: isinstance(request, SaveSnapshot) and request.group == NEW
    order(cluster)
    cluster.pass_time(700)
    cluster.holds = lambda name, request: False


def state(cluster, name, shard=SHARD):
    return cluster.cores[name].replicas[shard].state


def compact(cluster, *names):
    """Make the first shard take a snapshot and compact its log."""
    for name in names:
        core = cluster.cores[name]
        replica = core._replica(SHARD)
        replica.raft.set_config(replica.raft.config.replace(trailing_entries=0))
        replica.snapshot_flow.save(core._effects)
    cluster.run()


def restart(cluster, *names):
    cluster.kill(*names)
    for name in names:
        cluster.start(name)


def assert_is_split(cluster):
    cluster.rest()
    assert (cluster.get(b"a"), cluster.get(b"z"), cluster.shard_of(b"z")) == (b"left", b"right", NEW)
    for shard in (SHARD, NEW):
        replicas = [cluster.cores[name].replicas[shard] for name in cluster.holders(shard)]
        assert len({replica.machine.digest() for replica in replicas}) == 1
        assert {(len(replica.state), replica.state.split_off) for replica in replicas} == {(1, None)}


@pytest.mark.long
@pytest.mark.parametrize("is_lost", [False, True])
def test_followers_divide_their_rows_before_the_split_unless_the_announcement_is_lost(is_lost):
    cluster = filled()
    cluster.drops = lambda source, target, group, message: is_lost and isinstance(message, PrepareSplit)

    order_unsaved(cluster)

    first_pieces = [next(iter(state(cluster, name).split_off.rows)) for name in cluster.initial_voters]
    is_divided = [type(piece) is LoadedPiece for piece in first_pieces]
    assert is_divided == [True, not is_lost, not is_lost]


# --- requests that cross a split ---


@pytest.mark.long
def test_commands_queued_during_split_are_dropped_for_retry():
    cluster = filled()
    order_uncommitted(cluster)
    number = cluster.send("n1", wire.COMMAND, SHARD, put_body(b"z", b"late"))
    cluster.run()

    cluster.heal()

    assert_is_split(cluster)
    assert cluster.replies[number][0] == wire.DROPPED
    assert cluster.ask_leader(wire.COMMAND, SHARD, put_body(b"z", b"late"))[0] == wire.OUTDATED
    assert cluster.ask_leader(wire.COMMAND, SHARD, put_body(b"z", b"late", 2))[0] == wire.INVALID


@pytest.mark.long
def test_new_leader_appends_no_command_after_unapplied_split():
    cluster = filled()
    order_uncommitted(cluster)
    cluster.kill("n1")
    cluster.until(lambda: cluster.leader(SHARD))

    number = cluster.send(cluster.leader(SHARD), wire.COMMAND, SHARD, put_body(b"z", b"late"))
    cluster.run()
    cluster.heal()

    assert_is_split(cluster)
    assert cluster.replies[number][0] == wire.DROPPED


@pytest.mark.long
def test_read_pending_during_split_never_misses_moved_key():
    cluster = filled()
    order_uncommitted(cluster)
    generation, query = wire.GENERATION.pack(1), encode_query(Get(b"z"))
    at_leader = cluster.send("n1", wire.QUERY, SHARD, generation + query)
    at_follower = cluster.send("n2", wire.READ, SHARD, generation + wire.encode_read(0, query))
    cluster.run()

    cluster.heal()
    cluster.rest()

    assert (wire.OK, None) not in (cluster.replies[at_leader], cluster.replies[at_follower])
    assert cluster.ask("n1", wire.QUERY, SHARD, generation + query)[0] == wire.OUTDATED


@pytest.mark.long
def test_key_versions_continue_in_new_shard():
    cluster = filled()
    _, before = cluster.ask_leader(wire.COMMAND, SHARD, put_body(b"z", b"1"))

    cluster.split(b"m")

    assert cluster.ask_leader(wire.COMMAND, NEW, put_body(b"z", b"2", 2)) == (wire.OK, before + 1)


# --- the keys that move -----------------------------------------------------------------------------------------------


@pytest.mark.long
def test_parent_snapshot_keeps_moved_keys_until_new_shard_is_durable():
    """Every snapshot of the parent includes the new shard's keys until that shard is on disk."""
    cluster = filled()
    order_unsaved(cluster)

    compact(cluster, *cluster.initial_voters)
    restart(cluster, *cluster.initial_voters)

    assert all(state(cluster, name).split_off for name in cluster.initial_voters)
    assert_is_split(cluster)


@pytest.mark.long
@pytest.mark.parametrize("entry_format", [FORMAT_PREVIOUS, FORMAT_HIGHEST])
def test_new_shard_inherits_the_entry_format_while_a_voter_is_down(entry_format):
    cluster = filled(format_highest=entry_format)
    cluster.kill("n3")

    cluster.split(b"m")

    assert {cluster.raft(name, shard).configuration.format for name in ("n1", "n2") for shard in (SHARD, NEW)} == {
        entry_format
    }


@pytest.mark.long
def test_failed_first_snapshot_of_new_shard_is_retried():
    cluster = filled()
    order_unsaved(cluster)

    assert [request.is_urgent for request in cluster.held] == [True] * 3
    for core in cluster.cores.values():
        core.handle(SnapshotFailed(NEW))

    assert_is_split(cluster)


def test_moved_keys_are_purged_even_if_a_snapshot_was_in_progress():
    cluster = filled(1, replication_factor=1)
    cluster.holds = lambda name, request: isinstance(request, SaveSnapshot) and request.group == SHARD
    compact(cluster, "n1")
    cluster.split(b"m")

    cluster.cores["n1"].handle(SnapshotSaved(SHARD, cluster.held.pop().meta, 100))
    cluster.pass_time(100)

    assert [b"right" in b"".join(request.pieces) for request in cluster.held] == [False]


@pytest.mark.long
def test_replayed_split_does_not_recreate_moved_shard():
    cluster = filled(4)
    cluster.holds = lambda name, request: isinstance(request, SaveSnapshot) and request.group == SHARD
    cluster.split(b"m")
    replayed = cluster.catalog.revision
    cluster.manage(MoveReplica(NEW, "n3", "n4"))
    cluster.rest()
    cluster.writes.clear()

    cluster.drops = lambda source, target, group, message: (target, group) == ("n3", 0)
    restart(cluster, "n3")
    cluster.cores["n3"].handle(Received(cluster.leader(), 0, heartbeat(cluster, committed=replayed)))
    cluster.pass_time(700)

    assert state(cluster, "n3").generation == 2
    assert not [write for name, write in cluster.writes if (name, write.group) == ("n3", NEW)]


def heartbeat(cluster, committed):
    """Return a late message of the catalog's leader."""
    raft = cluster.raft(cluster.leader(), 0)
    return AppendEntries(raft.term, raft.log.last, committed, 0)


@pytest.mark.long
def test_replica_that_missed_split_receives_new_shard():
    cluster = filled()
    cluster.kill("n3")
    cluster.split(b"m")
    compact(cluster, "n1", "n2")

    cluster.start("n3")
    cluster.pass_time(1000)

    assert_is_split(cluster)
    assert cluster.holders(NEW) == cluster.initial_voters


@pytest.mark.long
def test_split_entry_overwritten_by_new_leader_has_no_effect():
    cluster = filled()
    cluster.holds = lambda name, request: name != "n1" and isinstance(request, SaveSnapshot)  # only n1 sees the order
    cluster.cut("n1", SHARD)
    order(cluster)
    appended = cluster.raft("n1").log.last

    cluster.kill("n1")
    cluster.put(b"y", b"later")
    cluster.heal()
    cluster.start("n1")
    cluster.until(lambda: len(state(cluster, "n1")) == 3)

    assert cluster.raft("n1").log.term_at(appended.index) > appended.term
    assert (cluster.get(b"z"), len(cluster.catalog.shards), state(cluster, "n1").generation) == (b"right", 1, 1)


@pytest.mark.long
def test_move_waits_until_split_has_completed():
    cluster = filled(2, replication_factor=1)
    order_unsaved(cluster)

    assert cluster.manage(MoveReplica(SHARD, "n1", "n2"))[0] == wire.OK
    cluster.pass_time(1500)

    assert "n1" in cluster.holders(SHARD)
    restart(cluster, "n1")
    assert_is_split(cluster)
    assert cluster.holders(SHARD) == ["n2"]


@pytest.mark.long
def test_node_wiped_during_split_receives_both_shards():
    cluster = filled()
    order_unsaved(cluster)

    cluster.kill("n3")
    assert cluster.admin(Remove("n3"))[0] == wire.OK
    cluster.join("n3")
    restart(cluster, "n1", "n2")

    assert_is_split(cluster)
    assert cluster.holders(SHARD) == cluster.holders(NEW) == cluster.initial_voters


# --- automatic splits and invalid requests ----------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["range", "hash"])
def test_a_shard_splits_until_its_parts_are_small_enough(strategy):
    cluster = ShardedGroupLab(1, strategy=strategy, replication_factor=1, split_bytes=0)
    keys = [b"{%02d}%d" % (tag, number) for tag in range(16) for number in range(2)]
    for key in keys:
        cluster.put(key, key * 19)

    cluster.manage(SetPolicy(split_bytes=1024))
    cluster.until(lambda: cluster.catalog.splits == 3)
    cluster.rest()

    assert [row.keys for row in cluster.overview.shards] == [8] * 4
    assert [cluster.get(key) for key in keys] == [key * 19 for key in keys]


@variants.quick("range-keys0")
@pytest.mark.parametrize(("strategy", "keys"), [("range", [b"large"]), ("hash", [b"{tag}1", b"{tag}2"])])
def test_oversized_shard_without_split_point_stays_unsplit(strategy, keys):
    cluster = ShardedGroupLab(1, strategy=strategy, replication_factor=1, split_bytes=1024)
    for key in keys:
        cluster.put(key, bytes(5000))

    cluster.manage(SplitShard(SHARD, 1))
    cluster.rest()
    before = cluster.catalog
    cluster.put(b"crumb", b"")
    cluster.put(keys[0], bytes(5000))
    cluster.pass_time(1000)

    assert (cluster.catalog, before.splits, before.placements[SHARD].split) == (before, 0, None)


@pytest.mark.long
def test_shards_no_longer_split_once_their_ids_are_used_up(monkeypatch):
    monkeypatch.setattr(splits, "SHARD_ID_MAX", NEW)
    cluster = filled(1, replication_factor=1)
    cluster.split(b"m")

    refusal = str(cluster.manage(SplitShard(SHARD, 2, b"b"))[1])
    cluster.manage(SetPolicy(split_bytes=1024))
    for key in (b"a", b"b", b"c"):
        cluster.put(key, bytes(5000))
    cluster.pass_time(3000)

    assert "has used all shard ids up to 3: import its data into a new cluster" in refusal
    assert [*cluster.catalog.placements] == [SHARD, NEW]


def test_invalid_or_repeated_split_request_changes_nothing(monkeypatch):
    cluster = filled(1, replication_factor=1)
    cluster.split(b"m")
    before = cluster.catalog
    monkeypatch.setattr(splits, "SHARDS_MAX", 2)

    for request, said in (
        (SplitShard(SHARD, 2, b"x"), "outside the range of shard 2: split shard 3"),
        (SplitShard(NEW, 2, b"m"), "shard 3 already starts at key"),
        (SplitShard(SHARD, 2, b""), "shard 2 already starts at key"),
        (SplitShard(SHARD, 2, b"b" * 1025), "at most its first 1,024"),
        (SplitShard(9, 1), "there is no shard 9"),
        (SplitShard(SHARD, 2, b"b"), "at most 2 shards"),
        (SetPolicy(split_bytes=5), "give 1 KiB"),
    ):
        assert said in str(cluster.manage(request)[1])
    for command in (Split("range", b"b"), Release()):
        body = wire.GENERATION.pack(2) + encode_command(b"", 0, 0, command)
        assert "only a shard's leader" in cluster.ask_leader(wire.COMMAND, SHARD, body)[1]

    assert cluster.manage(SplitShard(SHARD, 1))[0] == wire.OK
    assert cluster.catalog == before


@pytest.mark.long
def test_last_change_says_that_a_shard_without_a_split_point_did_not_split():
    cluster = ShardedGroupLab(3, strategy="range", auto_rebalance=False)
    cluster.put(b"a", b"the only key")

    assert cluster.manage(SplitShard(SHARD, 1))[0] == wire.OK
    cluster.rest()

    assert cluster.cores["n1"].catalog.placements[SHARD].why == "didn't split: no key divides it"
