"""Tests that a removed group's space is freed: after a crash, on a full disk, and during recycling."""

import pytest

from aegis_replication.log import NOTHING, HardState, LogWrite, RecoveredGroup
from tests.support.storage_lab import Lab, forgotten

GONE = LogWrite(2, 0, is_gone=True)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_leftover_snapshots_of_removed_group_are_deleted_at_startup(lab: Lab, is_damaged: bool) -> None:
    lab.start()
    lab.write(lab.append(1, 9, group=2), forgotten(lab, 5, 2), GONE)
    if is_damaged:
        lab.overwrite(f"{lab.path}/snapshots/2-1-5.snap", 0, b"damage")

    lab.lose_power()

    assert lab.start() == {2: RecoveredGroup(HardState(), NOTHING, [])}
    assert lab.restart() == {}


def test_dropped_and_partial_snapshots_stay_deleted_after_power_cut(lab: Lab) -> None:
    lab.start()
    meta, snapshots = lab.save(5, group=2, pieces=[bytes(100)] * 3), lab.storage.snapshots
    data, size = snapshots.read(2, meta.id, 0, 200)
    assert snapshots.receiver.receive(2, meta, 0, size, data) == 200
    snapshots.receiver.flush(2)

    snapshots.drop(2)

    assert snapshots.receiver.receive(2, meta, 200, size, b"") == 0
    lab.lose_power()
    assert lab.start() == {}


def test_removing_a_group_frees_space_on_full_disk(lab: Lab) -> None:
    lab.start()
    lab.write(lab.vote(3, "n2", group=0), lab.append(1, 300, group=2, size=1000))
    lab.maintain()
    lab.disk.full, index = True, 300
    while lab.storage.room_bytes != 0:
        lab.write(lab.append(index, index + 1, group=2, size=1000))
        index += 1

    lab.write(GONE)
    lab.maintain()

    assert lab.storage.room_bytes is None
    assert lab.restart() == {0: RecoveredGroup(HardState(3, "n2"), NOTHING, [])}


def test_group_removed_during_recycling_stays_removed(lab: Lab) -> None:
    lab.start()
    lab.write(lab.vote(3, group=2), lab.append(1, 5, group=2), lab.append(1, 300, size=1000), forgotten(lab, 299))
    while lab.storage._recycler._carry_forward_job is None:
        assert lab.storage.maintain()

    lab.write(GONE)
    lab.maintain()

    assert list(lab.storage._wal.live.groups) == list(lab.restart()) == [1]
