"""A merge loses no key and applies no write twice, whichever node lags, restarts or leaves meanwhile."""

import msgspec
import pytest

from aegis_replication._core.consensus.messages import AppendEntries
from aegis_replication._core.keys.shards import merge_machine, merger
from aegis_replication._core.keys.shards.merge_machine import Freeze, Stage, TakeOver
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.management import MergeShard, SetPolicy, SplitShard
from aegis_replication._core.replica.effects import SaveSnapshot
from aegis_replication._core.replica.events import DiskSpaceChanged
from aegis_replication._core.sharding import merges
from aegis_replication._core.sharding.shard_machine import Split
from aegis_replication._core.transactions.commands import Commit, Prepare, transaction_id
from aegis_replication.errors import Unavailable
from aegis_replication.log import FORMAT_HIGHEST, Kind
from aegis_replication.shard.backups import Part, check_coverage
from aegis_replication.state_machine.commands import (
    Batch,
    Get,
    Increment,
    Lift,
    Put,
    Store,
    encode_command,
    encode_query,
)
from aegis_replication.state_machine.coordination import Grant
from tests.support.sharded_group_lab import SHARD, ShardedGroupLab

RIGHT = 3
SESSION = b"s" * 16


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(merger, "to_blocks", lambda pieces, _: merge_machine.to_blocks(pieces, 32))


def halves(nodes=3, format_highest=FORMAT_HIGHEST, **settings):
    """Return a cluster whose shard 2 holds the key a, and whose shard 3 holds z."""
    cluster = ShardedGroupLab(
        nodes, strategy="range", auto_rebalance=False, adaptive=False, format_highest=format_highest, **settings
    )
    cluster.put(b"a", b"left")
    cluster.put(b"z", b"right")
    cluster.split(b"m")
    cluster.rest()
    return cluster


def state(cluster, shard, name=None):
    return cluster.cores[name or cluster.leader(shard)].replicas[shard].state


def command(cluster, shard, body, session=b"", sequence=1, generation=None):
    generation = cluster.catalog.placements[shard].shard.generation if generation is None else generation
    encoded = encode_command(session, sequence, min(sequence, 1), body)
    return cluster.ask_leader(wire.COMMAND, shard, wire.GENERATION.pack(generation) + encoded)


def order(cluster, donor=RIGHT, receiver=SHARD):
    status, detail = cluster.manage(MergeShard(donor, receiver))
    assert status == wire.OK, detail


def stop_at(cluster, step, *, is_replicated=False):
    """Order the merge, and drop a group's messages from the entry of `step` on. Return that group.

    With `is_replicated`, the followers get that entry, but the leader doesn't learn of it.
    """
    stopped = []

    def drops(source, target, group, message):
        entries = message.entries if isinstance(message, AppendEntries) and group else ()
        bodies = [each[3] for e in entries if e.kind == Kind.COMMANDS for each in msgspec.msgpack.decode(e.payload)]
        if any(body[0] == step.__struct_config__.tag and (step is not Stage or body[1] == 1) for body in bodies):
            stopped.append(group)
            return not is_replicated
        return group in stopped

    cluster.drops = drops
    order(cluster)
    cluster.until(lambda: stopped)
    return stopped[0]


def restart(cluster, *names):
    cluster.kill(*names)
    for name in names:
        cluster.start(name)


def assert_is_merged(cluster, receiver=SHARD):
    cluster.until(lambda: len(cluster.catalog.placements) == 1)
    cluster.rest()
    assert (cluster.get(b"a"), cluster.get(b"z"), cluster.shard_of(b"z")) == (b"left", b"right", receiver)
    cluster.pass_time(700)
    replicas = [cluster.cores[name].replicas[receiver] for name in cluster.holders(receiver)]
    assert len({replica.machine.digest() for replica in replicas}) == 1
    assert not any(replica.state.staged for replica in replicas)
    assert not any(SHARD + RIGHT - receiver in cluster.disks[name].snapshots.groups() for name in cluster.cores)


# --- the whole merge ---


@pytest.mark.long
@pytest.mark.parametrize("ahead", [SHARD, RIGHT])
def test_a_merged_shard_continues_from_the_later_of_the_two_times(ahead):
    cluster = halves()
    later_ms = int(cluster.now_ms) + 600_000
    cluster.cores[cluster.leader(ahead)].replicas[ahead].commands.stamp_ms(cluster.now_ms, later_ms)
    cluster.put(b"b", b"")
    cluster.put(b"y", b"")

    cluster.merge(RIGHT, SHARD)

    assert later_ms <= cluster.raft(cluster.leader(SHARD)).log.last_stamp >> 16 < later_ms + 30_000


@pytest.mark.long
@pytest.mark.parametrize(("donor", "receiver"), [(RIGHT, SHARD), (SHARD, RIGHT)])
def test_a_shard_merges_into_either_neighbour_and_versions_keep_rising(donor, receiver):
    cluster = halves()
    highest = [cluster.put(b"y" if donor == RIGHT else b"b", b"") for _ in range(5)][-1]

    cluster.merge(donor, receiver)

    assert_is_merged(cluster, receiver)
    assert cluster.put(b"c", b"") > highest
    assert cluster.ask("n1", wire.ROUTES, 0, b"")[1][4] == {donor: receiver}
    assert cluster.manage(MergeShard(donor, receiver))[0] == wire.OK


@pytest.mark.long
def test_a_later_split_takes_an_unused_id_and_heirs_follow_later_merges():
    cluster = halves()
    cluster.merge(RIGHT, SHARD)

    cluster.split(b"m")
    cluster.rest()
    cluster.merge(SHARD, 4)

    assert (cluster.catalog.heirs, cluster.get(b"a"), cluster.get(b"z")) == ({RIGHT: 4, SHARD: 4}, b"left", b"right")


@pytest.mark.long
def test_a_donor_on_other_nodes_moves_to_those_of_its_receiver_first():
    cluster = halves(4)
    cluster.move("n3", "n4")

    order(cluster)

    assert_is_merged(cluster)
    assert cluster.holders() == ["n1", "n2", "n4"]


# --- faults ---


@pytest.mark.long
@pytest.mark.parametrize("step", [Freeze, Stage, TakeOver])
@pytest.mark.parametrize("is_replicated", [pytest.param(False, marks=pytest.mark.long), True])
@pytest.mark.parametrize("fault", ["leader", "restart"])
def test_a_merge_completes_after_a_leader_change_or_restart_at_any_step(step, is_replicated, fault):
    cluster = halves()
    group = stop_at(cluster, step, is_replicated=is_replicated)
    leader = cluster.leader(group)

    if fault == "leader":
        cluster.kill(leader)
        cluster.heal()
        cluster.until(lambda: RIGHT not in cluster.catalog.placements)
        cluster.start(leader)
    else:
        for core in cluster.cores.values():
            for shard in (SHARD, RIGHT):
                core._replica(shard).snapshot_flow.save(core._effects)
        cluster.run()
        restart(cluster, "n1", "n2", "n3")
        cluster.heal()

    assert_is_merged(cluster)


@pytest.mark.long
def test_a_frozen_donor_follows_a_receiver_whose_lost_node_is_replaced():
    cluster = halves(4, replace_after_ms=1000)
    stop_at(cluster, Freeze)
    cluster.kill("n3")
    cluster.heal()
    cluster.cores["n1"].replicas[SHARD].commands.pauses += 1  # delays the takeover

    cluster.until(lambda: all("n4" in each.settled_voters for each in cluster.catalog.placements.values()))
    assert state(cluster, RIGHT).merges.is_frozen
    cluster.cores["n1"].replicas[SHARD].commands.pauses -= 1

    assert_is_merged(cluster)


@pytest.mark.long
def test_a_node_that_was_down_throughout_catches_up_and_frees_the_donor():
    cluster = halves()
    cluster.cores["n1"].replicas[RIGHT].commands.pauses += 1
    order(cluster)
    cluster.kill("n3")
    cluster.cores["n1"].replicas[RIGHT].commands.pauses -= 1
    cluster.until(lambda: RIGHT not in cluster.catalog.placements)

    cluster.start("n3")

    assert_is_merged(cluster)


@pytest.mark.long
def test_a_merge_continues_when_full_disks_have_space_again():
    cluster = halves()
    stop_at(cluster, Stage)
    for core in cluster.cores.values():
        core.handle(DiskSpaceChanged(0, "full"))
    cluster.heal()
    cluster.pass_time(1000)
    assert RIGHT in cluster.catalog.placements

    for core in cluster.cores.values():
        core.handle(DiskSpaceChanged(None))

    assert_is_merged(cluster)


@pytest.mark.long
def test_a_donor_merges_into_the_new_shard_if_an_earlier_order_still_splits_its_receiver():
    cluster = halves()
    stop_at(cluster, Freeze)
    core = cluster.cores[cluster.leader(SHARD)]
    core._replica(SHARD)._splitter._propose(Split("range", b"g"))
    cluster.heal()

    cluster.until(lambda: RIGHT not in cluster.catalog.placements)

    assert (cluster.catalog.heirs, cluster.shard_of(b"z"), cluster.get(b"z")) == ({RIGHT: 4}, 4, b"right")


@pytest.mark.long
def test_a_backup_is_refused_while_a_shard_is_frozen():
    cluster = halves()
    stop_at(cluster, Stage)
    generations = {shard: state(cluster, shard).generation for shard in (SHARD, RIGHT)}
    parts = [Part(shard, None, 0, {shard: generation}) for shard, generation in generations.items()]

    with pytest.raises(Unavailable, match="shard 3 is splitting or merging"):
        check_coverage([Part(0, None, 0, {each.id: each.generation for each in cluster.catalog.shards}), *parts])


@pytest.mark.long
def test_a_node_keeps_the_donors_files_until_its_own_receiver_has_taken_over():
    cluster = halves()
    cluster.cut("n3", SHARD)

    cluster.merge(RIGHT, SHARD)
    cluster.pass_time(1000)

    assert not cluster.holders(RIGHT)
    assert [RIGHT in cluster.disks[name].snapshots.groups() for name in ("n1", "n3")] == [False, True]
    cluster.heal()
    assert_is_merged(cluster)


@pytest.mark.long
def test_a_new_shard_does_not_inherit_the_keys_of_an_earlier_split_at_the_same_token():
    cluster = ShardedGroupLab(strategy="range", auto_rebalance=False, adaptive=False)
    cluster.put(b"z", b"old")
    lagging = state(cluster, SHARD, "n3")
    cluster.drops = lambda source, target, group, message: (group, target) == (SHARD, "n3") and lagging.split_off
    cluster.split(b"m")
    cluster.put(b"z", b"new")
    cluster.merge(RIGHT, SHARD)

    cluster.split(b"m")
    cluster.pass_time(1000)

    assert lagging.split_off is not None
    assert state(cluster, 4, "n3").store.get(b"z")[0] == b"new"


@pytest.mark.long
def test_a_receiver_whose_catalog_lags_asks_to_send_the_donors_keys_again():
    cluster = halves()
    stop_at(cluster, Stage)
    cluster.holds = lambda name, request: name == "n1" and isinstance(request, SaveSnapshot) and not request.group
    cluster.heal()
    cluster.until(lambda: RIGHT not in cluster.catalog.placements)

    assert command(cluster, SHARD, Put(b"z", b""))[0] == wire.REFUSED


# --- requests that cross a merge ---


@pytest.mark.long
def test_a_retry_gets_its_first_result_from_the_frozen_donor_and_from_the_heir():
    cluster = halves()
    command(cluster, RIGHT, None, SESSION, 0)
    assert command(cluster, RIGHT, Increment(b"n", 5), SESSION) == (wire.OK, 5)

    stop_at(cluster, Stage)
    frozen = [command(cluster, RIGHT, Increment(b"n", 5), SESSION, sequence)[0] for sequence in (1, 2)]
    read = cluster.ask_leader(wire.QUERY, RIGHT, wire.GENERATION.pack(2) + encode_query(Get(b"z")))[0]
    cluster.heal()
    assert_is_merged(cluster)
    inherited = [command(cluster, SHARD, Increment(b"n", 5), SESSION, sequence, 0) for sequence in (1, 2)]

    assert (frozen, read) == ([wire.OK, wire.OUTDATED], wire.OUTDATED)
    assert (inherited[0], inherited[1][0], cluster.get(b"n")) == ((wire.OK, 5), wire.OUTDATED, b"5")


@pytest.mark.long
def test_a_frozen_donor_opens_no_session():
    """The receiver has copied the sessions, and would report a later one as expired, so that no retry is settled."""
    cluster = halves()
    stop_at(cluster, Stage)

    assert command(cluster, RIGHT, None, SESSION, 0)[0] == wire.OUTDATED


@pytest.mark.long
def test_a_lease_keeps_its_time_while_frozen_and_expires_in_the_receiver():
    cluster = halves()
    command(cluster, SHARD, Grant(1, 1000))
    cluster.pass_time(3000)  # the receiver's lease clock is ahead, and no Tick has replicated it
    command(cluster, RIGHT, Grant(7, 2000))
    command(cluster, RIGHT, Store(b"x", b"held", 7))
    cluster.cores["n1"].replicas[SHARD].commands.pauses += 1
    order(cluster)
    cluster.pass_time(3000)
    assert state(cluster, RIGHT).merges.is_frozen

    cluster.cores["n1"].replicas[SHARD].commands.pauses -= 1
    cluster.until(lambda: RIGHT not in cluster.catalog.placements)
    cluster.pass_time(1000)

    assert cluster.get(b"x") == b"held"
    cluster.pass_time(1200)
    assert state(cluster, SHARD).store.get(b"x") is None


@pytest.mark.long
@pytest.mark.parametrize("is_committed", [False, True])
@pytest.mark.parametrize(("donor", "receiver"), [(RIGHT, SHARD), (SHARD, RIGHT)])
def test_a_merge_waits_until_an_abandoned_transaction_is_resolved(donor, receiver, is_committed):
    cluster, transaction = halves(), transaction_id(RIGHT, SESSION, 1)
    for shard, session in ((SHARD, b"t" * 16), (RIGHT, SESSION)):
        command(cluster, shard, None, session, 0)
    command(cluster, SHARD, Prepare(transaction, Batch((Put(b"b", b"1"),))), b"t" * 16)
    if is_committed:
        command(cluster, RIGHT, Commit(transaction, Batch((Put(b"y", b"1"),)), (SHARD,)), SESSION)

    cluster.merge(donor, receiver)

    merged = state(cluster, receiver)
    cluster.until(lambda: not merged.intents.records)
    assert [key in set(merged.store.keys()) for key in (b"b", b"y")] == [is_committed] * 2


@pytest.mark.long
def test_a_part_whose_primary_shard_has_merged_is_aborted():
    cluster = halves()
    cluster.merge(RIGHT, SHARD)
    command(cluster, SHARD, None, SESSION, 0)

    prepare = Prepare(transaction_id(RIGHT, SESSION, 1), Batch((Put(b"a", b"new"),)))
    assert command(cluster, SHARD, prepare, SESSION)[1][0] == "prepared"
    cluster.until(lambda: not state(cluster, SHARD).intents.prepared)

    assert cluster.get(b"a") == b"left"


# --- refusals ---


def test_a_donor_that_is_too_large_declines_and_keeps_serving(monkeypatch):
    cluster = halves()
    monkeypatch.setattr(merger, "MERGE_BYTES_MAX", 3)

    order(cluster)
    cluster.rest()

    assert "can't merge into shard 2: it holds more than" in cluster.catalog.placements[RIGHT].why
    assert cluster.get(b"z") == b"right"
    monkeypatch.setattr(merger, "MERGE_BYTES_MAX", 1000)
    order(cluster)
    assert_is_merged(cluster)


@pytest.mark.long
@pytest.mark.parametrize("is_dry_run", [False, True])
def test_a_donor_that_is_known_to_be_too_large_is_refused_before_it_moves(monkeypatch, is_dry_run):
    cluster = halves()
    assert cluster.manage(SetPolicy(adaptive=True))[0] == wire.OK
    cluster.pass_time(1500)
    monkeypatch.setattr(merges, "MERGE_BYTES_MAX", 3)

    _, detail = cluster.manage(MergeShard(RIGHT, SHARD, is_dry_run))

    assert "shard 3 can't merge: it holds more than 16 MiB" in detail[1]


@pytest.mark.long
def test_a_donor_that_cannot_move_to_a_full_disk_gives_up_the_order(monkeypatch):
    monkeypatch.setattr(merger, "_WAIT_MINUTES_MAX", 0.05)
    cluster = halves(4)
    cluster.move("n3", "n4")
    order(cluster)
    cluster.cores["n4"].handle(DiskSpaceChanged(0, "full"))
    cluster.pass_time(2000)
    assert cluster.catalog.placements[RIGHT].merge

    cluster.until(lambda: not cluster.catalog.placements[RIGHT].merge)

    assert "look for a full disk" in cluster.catalog.placements[RIGHT].why
    assert cluster.get(b"z") == b"right"


@pytest.mark.long
def test_shards_with_inflated_versions_keep_them_in_a_merge():
    cluster = halves()
    leader = cluster.cores[cluster.leader(RIGHT)].replicas[RIGHT]
    leader.commands.propose_exclusive(encode_command(b"", 0, 0, Lift(2**63)), leader.now_ms, leader.wall_ms)
    cluster.rest()

    order(cluster)
    cluster.until(lambda: not any(each.merge for each in cluster.catalog.placements.values()))

    assert cluster.put(b"a", b"") == 2**63 + 1


@pytest.mark.long
def test_a_donor_with_a_stuck_lock_declines():
    cluster = halves()
    cluster.split(b"t")
    cluster.rest()
    command(cluster, RIGHT, None, SESSION, 0)
    command(cluster, RIGHT, Prepare(transaction_id(4, SESSION, 1), Batch((Put(b"n", b""),))), SESSION)
    cluster.drops = lambda source, target, group, message: group == 4

    order(cluster)
    cluster.until(lambda: not cluster.catalog.placements[RIGHT].merge)

    assert "a transaction is unsettled" in cluster.catalog.placements[RIGHT].why


@pytest.mark.long
def test_a_merge_is_refused_with_the_reason():
    cluster = halves()
    cluster.split(b"t")
    cluster.rest()

    def why(request):
        status, detail = cluster.ask(cluster.leader(), wire.MANAGE, 0, msgspec.msgpack.encode(request))
        assert status != wire.OK
        return str(detail)

    assert "there is no shard 9" in why(MergeShard(9))
    assert "shard 4 is not a neighbour of shard 2: choose shard 3" in why(MergeShard(SHARD, 4))
    cluster.cores["n3"].handle(DiskSpaceChanged(0, "full"))
    cluster.pass_time(700)
    assert "n3 is unreachable or has a full disk" in why(MergeShard(RIGHT, SHARD))
    cluster.cores["n3"].handle(DiskSpaceChanged(None))
    cluster.pass_time(700)
    cluster.cores["n1"].replicas[RIGHT].commands.pauses += 1
    order(cluster)
    assert "shard 3 is already merging" in why(MergeShard(4, RIGHT))
    assert "it is merging" in why(SplitShard(SHARD, 2, b"b"))


@pytest.mark.long
def test_a_merge_is_refused_below_the_shard_count():
    assert "keeps at least 2 shards" in ShardedGroupLab(shards=2).manage(MergeShard(RIGHT))[1][1]


@pytest.mark.long
def test_a_donor_keeps_its_replicas_while_its_receiver_has_too_few():
    cluster = halves()
    catalog, node_reports = cluster.catalog, cluster.cores[cluster.leader(0)].manager._node_reports
    short = catalog.placements[SHARD].moved_to(("n1", "n2"), "n3 has a new directory")
    ordered = merges.order_merge(catalog.with_placement(short), RIGHT, SHARD, "")

    aligned = merges.align_donors(ordered, node_reports)

    assert sorted(aligned.placements[RIGHT].shard.voters) == ["n1", "n2", "n3"]
