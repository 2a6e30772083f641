"""Tests of the local log in which a node stores its objects."""

import msgspec
import pytest

from aegis_replication._base.ids import OWN_GROUP
from aegis_replication._core.objects.records import Run, encode_change
from aegis_replication._core.protocol import wire
from aegis_replication._core.replica.events import Received
from aegis_replication.crdt import ORSet
from aegis_replication.simulation.checkers.objects import COUNTER_ID, SET_ID
from aegis_replication.simulation.disk import LOG, SNAPSHOTS, DiskSpeed
from aegis_replication.storage.base import FORMAT_FIRST, FORMAT_OBJECTS
from tests.support import variants
from tests.support.object_lab import Lab


def test_restart_from_old_disk_loses_no_increments():
    lab = Lab()
    lab.do("a", COUNTER_ID, "increment")
    older = lab.copy_disk("a")
    lab.do("a", COUNTER_ID, "increment", 10)
    lab.wait_converged()

    lab.isolate("a")
    lab.restore_disk_copy("a", older)
    lab.do("a", COUNTER_ID, "increment", 100)
    lab.heal()
    lab.wait_converged()

    assert lab.values(COUNTER_ID) == [111] * 3


def test_unflushed_update_and_actor_id_are_never_visible():
    """Each change's entry contains the actor id, and neither is sent before the flush."""
    lab = Lab()
    lab.run(50)
    lab.hosts["a"].disk.speed = DiskSpeed(50_000.0)

    status = lab.do("a", COUNTER_ID, "increment")
    lab.restart("a")

    assert status == wire.UNKNOWN
    assert [lab.objects(node).store.seen for node in "abc"] == [{}] * 3


@pytest.mark.long
@pytest.mark.parametrize("snapshot_log_bytes", [300, 1_000_000])
def test_log_replay_reproduces_same_deltas(snapshot_log_bytes):
    lab, id = Lab(1, snapshot_log_bytes=snapshot_log_bytes), ("rounds", "ResettableCounter")
    for _ in range(10):
        lab.do("a", id, "increment")
    lab.run(100)  # a crash between a snapshot's rename and its log record would lose the history before it
    before = lab.objects("a").store

    lab.restart("a")

    after = lab.objects("a").store
    assert after.find(*id).replica.to_bytes() == before.find(*id).replica.to_bytes()
    assert after.history.changes_from(before.actor, 1, 10_000) == before.history.changes_from(before.actor, 1, 10_000)


def test_log_replay_preserves_register_timestamp():
    lab, id = Lab(1), ("motto", "LWWRegister")
    lab.do("a", id, "set", "hello")
    stamp = lab.replica("a", id).timestamp

    lab.run(5_000)
    lab.restart("a")

    assert lab.replica("a", id).timestamp == stamp > 1_600_000_000_000


def test_update_rejects_methods_other_than_crdt_mutators():
    lab = Lab(1)
    lab.do("a", SET_ID, "add", "tea")
    before = lab.replica("a", SET_ID).to_bytes()

    statuses = {
        lab.do("a", SET_ID, method) for method in ("merge", "collect", "value", "_mint_dots", "delta", "of_tomorrow")
    }

    assert statuses == {wire.INVALID}
    assert lab.replica("a", SET_ID).to_bytes() == before


@variants.quick("7")
@pytest.mark.parametrize("call", range(1, 9))
def test_storage_format_is_raised_for_first_object_despite_power_loss(call):
    lab = Lab(1)
    lab.run(200)
    host = lab.hosts["a"]
    lab.do("a", SET_ID, "remove", "nothing")
    assert host.storage.identity.format_version == FORMAT_FIRST

    host.disk.cut_at = host.disk.calls + call
    lab.do("a", SET_ID, "add", "tea")
    lab.restart("a")
    lab.do("a", SET_ID, "add", "milk")

    assert host.storage.identity.format_version == FORMAT_OBJECTS


@pytest.mark.long
def test_snapshots_keep_the_log_short():
    lab = Lab(1, snapshot_log_bytes=1_000, history_bytes=500)

    for _ in range(100):
        lab.do("a", COUNTER_ID, "increment")
    lab.restart("a")

    assert lab.values(COUNTER_ID) == [100]
    assert lab.hosts["a"].storage.stats().live_bytes < 4_000


def damaged(nodes, directory, **limits):
    """Return a cluster whose node a has started from a disk with a corrupted set element."""
    lab = Lab(nodes, **limits)
    for element in ["needle", *range(20)]:
        lab.do("a", SET_ID, "add", element)
    lab.run(500)
    lab.stop("a")
    disk = lab.hosts["a"].disk
    for name in disk.list(directory):
        handle = disk.open(path := f"{directory}/{name}", "read")
        if (offset := disk.pread(handle, disk.size(handle), 0).find(b"needle")) >= 0:
            assert disk.flip(path, offset)
            assert disk.flip(path, offset + 1, 3)
    lab.watch.durable.pop("a")
    lab.start("a")
    lab.run(2_000)
    return lab


@variants.quick("disk/data/snapshots-limits1")
@pytest.mark.parametrize(
    ("directory", "limits"), [(LOG, {}), (SNAPSHOTS, {"snapshot_log_bytes": 900, "history_bytes": 100})]
)
def test_corrupt_objects_are_refetched_from_peers_or_prevent_startup(directory, limits):
    lab = damaged(2, directory, **limits)
    warning = lab.objects("a").warning

    lab.restart("a")

    assert "damaged" in warning
    assert lab.objects("a").warning == ""
    assert lab.values(SET_ID) == [{"needle", *range(20)}] * 2
    assert damaged(1, directory, **limits).hosts["a"].state == "refused"


def test_corrupt_entry_covered_by_snapshot_does_not_block_log_recycling():
    lab = damaged(1, LOG, snapshot_log_bytes=900)

    assert lab.values(SET_ID) == [{"needle", *range(20)}]
    assert not lab.hosts["a"].storage._wal.live.of(OWN_GROUP).damaged


def test_at_most_one_large_change_is_merged_per_loop_iteration():
    lab, there = Lab(2), ORSet("there")
    changes = [encode_change("set", there.add(letter * 100_000)) for letter in "xy"]
    core = lab.hosts["a"].groups
    core.handle(Received("b", OWN_GROUP, wire.Gossip(msgspec.msgpack.encode(Run("there", 1, changes)))))

    for _ in range(4):
        core.take_effects()

    assert (core.objects.store.seen, core.has_more) == ({"there": 1}, True)
