"""Cutting a damaged log on a simulated disk: what is kept, what is refused, and interruptions."""

import errno
from contextlib import closing, suppress
from random import Random

import pytest

from aegis_replication._base.ids import DATA_GROUP, OWN_GROUP
from aegis_replication._core.consensus.configuration import make_configuration
from aegis_replication._server.offline.cutting import cut_log
from aegis_replication._server.offline.recovering import configuration_of
from aegis_replication.errors import ChangeRefused, CorruptRecord, StorageError
from aegis_replication.log import HardState, Kind, LogWrite, SnapshotMeta, make_entry
from aegis_replication.simulation.disk import ROOT, PowerCut, SimulatedDisk
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.files import opened
from aegis_replication.storage.inspection import Inspection
from aegis_replication.storage.segments import SEGMENT_BYTES_MIN

DATA, NOW_MS, LAST, ORIGIN = f"{ROOT}/data", 1_790_000_000_000, 30, 77
SOLE = make_configuration(["n1"])


def open_storage(disk):
    return closing(DirectoryStorage.open(DATA, Identity("c", "n1", 7), files=disk, segment_bytes=SEGMENT_BYTES_MIN))


def label(index, group=DATA_GROUP):
    return f"<{group}:{index}>".encode()


def write_log(*, snapshot_at=0, last_configuration=SOLE, retire=False):
    """Return a disk whose log has LAST entries of keys, each followed by one of objects, in several segments."""
    disk = SimulatedDisk(Random(1))
    with open_storage(disk) as storage:
        storage.recover()
        for index in range(1, LAST + 1):
            members = {1: SOLE, LAST: last_configuration}.get(index)
            kind, payload = (Kind.CONFIGURATION, members.encode()) if members else (Kind.COMMANDS, label(index) * 150)
            entry = make_entry(DATA_GROUP, 1, index, kind, payload, stamp=index)
            change = make_entry(OWN_GROUP, 1, index, Kind.COMMANDS, label(index, OWN_GROUP))
            state = HardState(1, origin=ORIGIN) if index == 1 else None
            writes = [LogWrite(DATA_GROUP, index, state, (entry,)), LogWrite(OWN_GROUP, index, state, (change,))]
            storage.write(writes, durable=True)
        if snapshot_at:
            meta = SnapshotMeta(1, snapshot_at, snapshot_at, SOLE.encode(), 1)
            save = storage.snapshots.create(DATA_GROUP, meta)
            save.write(b"state")
            save.finish()
            storage.write([LogWrite(DATA_GROUP, LAST + 1, snapshot=meta)], durable=True)
        if retire:
            storage.retire_segments()
            while storage.maintain():
                storage.flush()
        storage.mark()
    return disk


def segments(disk, directory=DATA):
    """Return the content of each segment, by its name."""
    found = {}
    for name in disk.list(f"{directory}/log"):
        if name.endswith(".wal"):
            with opened(disk, f"{directory}/log/{name}", "read") as handle:
                found[name] = disk.pread(handle, disk.size(handle), 0)
    return found


def locate(disk, text):
    return next((f"{DATA}/log/{name}", data.index(text)) for name, data in segments(disk).items() if text in data)


def destroy(disk, text, *, header=True):
    """Zero the beginning of the payload `text`, and with `header` also that of its record."""
    path, offset = locate(disk, text)
    with opened(disk, path, "write") as handle:
        disk.pwritev(handle, (bytes(84 * header + 4),), offset - 84 * header)
        disk.sync(handle)
    return disk


def cut(disk, *, now_ms=NOW_MS, confirm=lambda _: True):
    random = Random(now_ms)
    return cut_log(DATA, now_ms=now_ms, random=random, confirm=confirm, files=disk, segment_bytes=SEGMENT_BYTES_MIN)


def recover(disk):
    with open_storage(disk) as storage:
        return storage.recover()


def commands(group):
    return [entry.index for entry in group.entries if entry.kind == Kind.COMMANDS]


@pytest.mark.parametrize("header", [True, False])
def test_cut_keeps_the_entries_before_the_damage_and_the_old_log(header):
    disk = destroy(write_log(), label(20), header=header)
    old = segments(disk)

    done = cut(disk)
    disk.cut_power("unsynced")

    found = recover(disk)
    assert (done.last_index, done.dropped_entries, done.dropped_object_entries) == (19, 11, 0)
    assert (commands(found[DATA_GROUP]), len(found[OWN_GROUP].entries)) == ([*range(2, 20)], LAST)
    assert configuration_of(found[DATA_GROUP]).needs_lift
    assert segments(disk, done.kept_in) == old
    with Inspection(done.kept_in, files=disk) as inspection:
        assert [each.severity for each in inspection.verify()] == ["damage"]


def test_cut_supersedes_the_cluster_of_the_old_log():
    disk = destroy(write_log(), label(20))

    cut(disk)

    assert configuration_of(recover(disk)[DATA_GROUP]).superseded_origins == (ORIGIN,)


def test_changes_of_objects_are_cut_separately():
    disk = destroy(write_log(), label(20, OWN_GROUP))

    done = cut(disk)

    assert (done.dropped_entries, done.dropped_object_entries) == (0, 11)
    assert commands(recover(disk)[OWN_GROUP]) == [*range(1, 20)]


def test_damage_that_a_snapshot_covers_loses_nothing():
    disk = destroy(write_log(snapshot_at=15), label(5))

    assert cut(disk).dropped_entries == 0
    assert commands(recover(disk)[DATA_GROUP]) == [*range(16, LAST)]


def test_cut_keeps_entries_that_recycling_has_moved():
    disk = destroy(write_log(snapshot_at=15, retire=True), label(20))
    assert "0000000001.wal" not in segments(disk)

    cut(disk)

    assert commands(recover(disk)[DATA_GROUP]) == [16, 17, 18, 19]


def test_missing_segment_counts_as_damage():
    disk = write_log()
    first = segments(disk)["0000000001.wal"]
    disk.unlink(f"{DATA}/log/0000000002.wal")

    cut(disk)

    assert commands(recover(disk)[DATA_GROUP]) == [index for index in range(LAST) if label(index) in first]


def test_unreadable_page_counts_as_damage(monkeypatch):
    disk = write_log()
    read = disk.pread

    def pread(handle, size, offset):
        if label(20) in (data := read(handle, size, offset)):
            raise OSError(errno.EIO, "Input/output error")
        return data

    monkeypatch.setattr(disk, "pread", pread)

    assert 15 <= cut(disk).last_index == commands(recover(disk)[DATA_GROUP])[-1] < 20


def test_cut_keeps_access_rules_that_follow_the_damage():
    disk = destroy(write_log(last_configuration=make_configuration(["n1"], access=b"rules")), label(20))

    cut(disk)

    assert configuration_of(recover(disk)[DATA_GROUP]).access == b"rules"


def test_unconfirmed_cut_changes_nothing():
    disk = destroy(write_log(), label(20))
    before = disk.list(DATA), segments(disk)

    assert cut(disk, confirm=lambda _: False).last_index == 19
    assert (disk.list(DATA), segments(disk)) == before


def test_cut_refuses_an_intact_log():
    with pytest.raises(ChangeRefused, match="needs no cut"):
        cut(write_log())


def test_cut_refuses_a_node_that_gained_a_voter_after_the_damage():
    disk = destroy(write_log(last_configuration=make_configuration(["n1", "n2"])), label(20))

    with pytest.raises(ChangeRefused, match="n2 may have the damaged writes"):
        cut(disk)


def test_cut_without_any_configuration_refuses_a_node_that_voted_for_another():
    with open_storage(disk := write_log(last_configuration=None)) as storage:
        storage.recover()
        storage.write([LogWrite(DATA_GROUP, 1, HardState(2, "n2"))], durable=True)

    with pytest.raises(ChangeRefused, match="n2 may have the damaged writes"):
        cut(destroy(disk, SOLE.encode()))


def test_cut_refuses_shards():
    with open_storage(disk := destroy(write_log(), label(20))) as storage:
        storage.mark_sharded()

    with pytest.raises(CorruptRecord, match=r"restore a backup$"):
        recover(disk)
    with pytest.raises(ChangeRefused, match="half of a transaction"):
        cut(disk)


@pytest.mark.parametrize("spoil", [SimulatedDisk.unlink, lambda disk, path: disk.flip(path, 30)], ids=["gone", "bad"])
def test_cut_refuses_to_continue_without_the_snapshot(spoil):
    disk = destroy(write_log(snapshot_at=15), label(20))
    spoil(disk, f"{DATA}/snapshots/1-1-15.snap")

    with pytest.raises(StorageError, match="can't replace a snapshot"):
        cut(disk)


@pytest.mark.parametrize("losing", ["some", "nothing", "unsynced"])
def test_interrupted_cut_loses_nothing_more(losing):
    damaged = destroy(write_log(snapshot_at=3), label(20))
    cut(whole := damaged.copy())

    for call in range(1, whole.calls + 1):
        disk = damaged.copy()
        disk.cut_at = call
        with suppress(PowerCut):
            cut(disk)
        disk.cut_power(losing)
        try:
            found = recover(disk)
        except CorruptRecord:
            cut(disk, now_ms=NOW_MS + 1)
            found = recover(disk)

        assert (commands(found[DATA_GROUP]), len(found[OWN_GROUP].entries)) == ([*range(4, 20)], LAST), call
        assert configuration_of(found[DATA_GROUP]).needs_lift, call
        assert ORIGIN in configuration_of(found[DATA_GROUP]).superseded_origins, call
