"""Tests of the log on a full disk: it keeps its reserve for votes, and resumes when space is freed."""

import pytest

from aegis_replication._core.consensus.replica_state import RECORD_BYTES
from aegis_replication.errors import DiskFull
from aegis_replication.log import HardState, LogWrite
from aegis_replication.storage.preallocation import RECORD_OVERHEAD_BYTES
from tests.support.storage_lab import Lab, forgotten


def filled(lab: Lab) -> int:
    """Write until the disk is full, and return the index of the last entry written."""
    lab.start()
    lab.maintain()
    lab.disk.full = True
    for index in range(1, 10_000):
        room_bytes = lab.storage.room_bytes
        if room_bytes is not None and room_bytes < 2000:
            return index - 1
        lab.write(lab.append(index, index + 1, size=1000))
        lab.storage.maintain()
    raise AssertionError("a full disk took everything")


def test_reserve_segment_is_allocated_in_advance(lab: Lab) -> None:
    lab.start()

    lab.maintain()

    assert lab.storage.stats().reserve_bytes == lab.segment_bytes
    assert lab.storage.room_bytes is None


def test_replica_size_estimate_covers_record_overhead() -> None:
    assert RECORD_BYTES >= RECORD_OVERHEAD_BYTES


def test_stats_report_full_disk_and_space_to_free(lab: Lab) -> None:
    taken = filled(lab)

    stats = lab.storage.stats()

    assert 50 < taken < 200
    assert "disk/data/log: the disk is full (no space left on device): free 1 MiB or more" in stats.full
    assert stats.reserve_bytes == lab.segment_bytes


def test_votes_can_be_written_on_full_disk(lab: Lab) -> None:
    taken = filled(lab)

    for term in range(2, 400):
        lab.write(lab.vote(term, "n2"))
    lab.lose_power()

    found = lab.start()[1]
    assert found.hard_state == HardState(399, "n2")
    assert len(found.entries) == taken


def test_write_rejected_on_full_disk_succeeds_when_retried(lab: Lab) -> None:
    taken = filled(lab)
    write = LogWrite(1, 9, HardState(7, "n3"), lab.entries(taken + 1, taken + 200, term=7, size=1000))

    for _ in range(2):
        with pytest.raises(DiskFull, match="free 1 MiB"):
            lab.write(write)
    lab.disk.full = False
    lab.write(write)
    lab.lose_power()

    found = lab.start()[1]
    assert found.hard_state == HardState(7, "n3")
    assert found.entries == [*lab.entries(1, taken + 1, size=1000), *write.entries]


def test_maintenance_detects_freed_space_and_restores_reserve(lab: Lab) -> None:
    filled(lab)
    lab.write(lab.vote(2, "n2"))
    while lab.storage.stats().reserve_bytes:
        lab.write(lab.vote(lab.storage._wal.live.of(1).hard_state.term + 1, "n2"))

    lab.storage.maintain()
    during = lab.storage.room_bytes
    lab.disk.full = False
    lab.maintain()

    assert during == 0
    assert lab.storage.room_bytes is None
    assert lab.storage.stats().reserve_bytes == lab.segment_bytes


def test_log_compaction_frees_space_on_full_disk(lab: Lab) -> None:
    taken = filled(lab)
    lab.disk.full = False
    compacted = forgotten(lab, taken)  # the snapshot itself happened to fit
    lab.disk.full = True

    lab.write(compacted)
    lab.maintain()

    assert lab.storage.room_bytes is None
    lab.write(lab.append(taken + 1, taken + 20, size=1000))


def test_partial_write_on_full_disk_is_rewritten_on_retry(lab: Lab) -> None:
    lab.start()
    lab.write(lab.append(1, 3))
    lab.disk.full = lab.disk.full_in_place = True

    for _ in range(3):
        with pytest.raises(DiskFull):
            lab.write(lab.append(3, 9))
    assert lab.storage.maintain() is False
    lab.disk.full = lab.disk.full_in_place = False
    lab.write(lab.append(3, 9))
    lab.lose_power()

    assert lab.start()[1].entries == list(lab.entries(1, 9))


def test_recycling_does_not_read_records_that_await_disk_space(lab: Lab) -> None:
    """Recycling must not try to relocate a record that is not in its segment yet, and report it as damaged.

    The first segment is nearly full, and holds no live records.
    """
    lab.start()
    lab.maintain()
    wal, term = lab.storage._wal, 0
    while wal.used_bytes < lab.segment_bytes - 4000:
        term += 1
        lab.write(lab.vote(term, "n2"))
    lab.disk.full = lab.disk.full_in_place = True
    with pytest.raises(DiskFull):
        lab.write(lab.append(1, 9, size=1000))
    assert len(wal.segment_ids) == 2, "all of it fits in the first segment"

    for _ in range(5):
        lab.storage.maintain()
    lab.disk.full = lab.disk.full_in_place = False
    lab.write(lab.append(1, 9, size=1000))
    lab.maintain()
    lab.lose_power()

    assert lab.start()[1].entries == list(lab.entries(1, 9, size=1000))


def test_flush_position_excludes_writes_that_await_disk_space(lab: Lab) -> None:
    lab.start()
    lab.write(lab.append(1, 3), durable=False)
    before = lab.storage._wal.end
    lab.disk.full = lab.disk.full_in_place = True

    with pytest.raises(DiskFull):
        lab.write(lab.append(3, 9), durable=False)
    _, position = lab.storage.begin_flush()

    assert position == before < lab.storage._wal.end


def test_node_starts_and_votes_on_full_disk(lab: Lab) -> None:
    taken = filled(lab)
    lab.lose_power("some")

    found = lab.start()[1]
    lab.storage.maintain()
    lab.write(lab.vote(9, "n2"))

    assert len(found.entries) == taken
    assert lab.restart()[1].hard_state == HardState(9, "n2")


def test_close_succeeds_on_full_disk(lab: Lab) -> None:
    taken = filled(lab)
    lab.disk.full_in_place = True

    lab.storage.close()
    lab.disk.full_in_place = False

    assert len(lab.start()[1].entries) == taken


def test_snapshot_received_on_full_disk_leaves_no_partial_file(lab: Lab) -> None:
    lab.start()
    lab.disk.full = True

    with pytest.raises(DiskFull, match=r"1-1-9\.part"):
        lab.storage.snapshots.receiver.receive(1, lab.meta(9), 0, 1000, b"x" * 500)
    lab.disk.full = False

    assert lab.storage.snapshots.receiver.receive(1, lab.meta(9), 500, 1000, b"x" * 500) == 0
    assert lab.disk.list(f"{lab.path}/snapshots") == []


@pytest.mark.long
def test_full_copy_on_write_disk_does_not_fail_storage(lab: Lab) -> None:
    """Copy-on-write file systems need space even to write the reserve. A space check must not write each time."""
    lab.start()
    lab.maintain()
    term = 0
    while lab.storage._wal.current.id == 1:
        term += 1
        lab.write(lab.vote(term, "n2"))
    lab.disk.full = lab.disk.full_in_place = True
    for _ in range(10):
        lab.storage.maintain()
    used = lab.storage._wal.used_bytes

    for _ in range(10_000):
        lab.storage.maintain()

    assert lab.storage._wal.used_bytes == used
    lab.disk.full = lab.disk.full_in_place = False
    lab.maintain()
    lab.write(lab.vote(term + 1, "n3"))
    assert lab.restart()[1].hard_state == HardState(term + 1, "n3")
