"""The simulated disk loses only what a power failure can lose."""

from contextlib import suppress
from random import Random

import pytest

from aegis_replication.simulation.disk import ROOT, PowerCut, SimulatedDisk
from aegis_replication.simulation.sectors import SECTOR_BYTES

PATH = f"{ROOT}/file"


def disk_with(content: bytes, *, seed: int = 1) -> SimulatedDisk:
    """Return a disk with one durable file."""
    disk = SimulatedDisk(Random(seed))
    handle = disk.open(PATH, "create")
    disk.pwritev(handle, [content], 0)
    disk.sync(handle)
    disk.sync_directory(ROOT)
    disk.close(handle)
    return disk


def read(disk: SimulatedDisk, path: str = PATH) -> bytes:
    handle = disk.open(path, "read")
    try:
        return disk.pread(handle, disk.size(handle), 0)
    finally:
        disk.close(handle)


def test_power_cut_keeps_synced_data_and_can_drop_unsynced() -> None:
    disk = disk_with(b"old" * 400)
    handle = disk.open(PATH, "write")
    disk.pwritev(handle, [b"new" * 400], 0)

    disk.cut_power("unsynced")

    assert read(disk) == b"old" * 400


def test_power_cut_can_lose_only_first_sectors_of_write() -> None:
    size = 8 * SECTOR_BYTES
    for seed in range(10):
        disk = disk_with(b"o" * size, seed=seed)
        disk.pwritev(disk.open(PATH, "write"), [b"n" * size], 0)

        disk.cut_power("beginning")

        lost = read(disk).count(b"o")
        assert 0 < lost <= 3 * SECTOR_BYTES, f"seed {seed}"
        assert read(disk) == b"o" * lost + b"n" * (size - lost), f"seed {seed}"


def test_dsync_write_survives_power_cut() -> None:
    disk = disk_with(b"old")
    handle = disk.open(PATH, "write", dsync=True)
    disk.pwritev(handle, [b"new", b"er"], 1)

    disk.cut_power("unsynced")

    assert read(disk) == b"onewer"


def test_dsync_write_survives_while_overlapping_unsynced_write_is_lost() -> None:
    disk = disk_with(bytes(3 * SECTOR_BYTES))
    plain, durable = disk.open(PATH, "write"), disk.open(PATH, "write", dsync=True)
    disk.pwritev(plain, [b"a" * 3 * SECTOR_BYTES], 0)
    disk.pwritev(durable, [b"b" * SECTOR_BYTES], SECTOR_BYTES)

    disk.cut_power("unsynced")

    assert read(disk) == bytes(SECTOR_BYTES) + b"b" * SECTOR_BYTES + bytes(SECTOR_BYTES)


def test_any_subset_of_unsynced_sectors_can_survive_power_cut() -> None:
    seen = set()
    for seed in range(200):
        disk = disk_with(b"0" * 3 * SECTOR_BYTES, seed=seed)
        handle = disk.open(PATH, "write")
        disk.pwritev(handle, [b"1" * 3 * SECTOR_BYTES], 0)
        disk.pwritev(handle, [b"2" * SECTOR_BYTES], SECTOR_BYTES)

        disk.cut_power("some")

        content = read(disk)
        sectors = [content[first : first + SECTOR_BYTES] for first in range(0, len(content), SECTOR_BYTES)]
        assert all(len(set(sector)) == 1 for sector in sectors)
        seen.add(b"".join(sector[:1] for sector in sectors))

    assert {b"000", b"121", b"020", b"100", b"001", b"011", b"010"} <= seen
    assert not seen & {b"200", b"002"}


def test_rename_is_lost_without_directory_sync() -> None:
    disk = disk_with(b"old")
    handle = disk.open(f"{ROOT}/aside", "create")
    disk.pwritev(handle, [b"new"], 0)
    disk.sync(handle)
    disk.rename(f"{ROOT}/aside", PATH)
    assert read(disk) == b"new"

    disk.cut_power("unsynced")

    assert disk.list(ROOT) == ["file"]
    assert read(disk) == b"old"


def test_unsynced_rename_never_moves_an_earlier_file_of_the_same_name() -> None:
    found = set()
    for seed in range(50):
        disk, aside = disk_with(b"old"), f"{ROOT}/aside"
        disk.random.seed(seed)
        disk.close(disk.open(aside, "create"))
        disk.sync_directory(ROOT)
        disk.unlink(aside)
        disk.pwritev(disk.open(aside, "create", dsync=True), [b"new"], 0)
        disk.rename(aside, PATH)

        disk.cut_power("some")
        found.add(read(disk))

    assert found == {b"old", b"new"}


def test_unsynced_directory_is_lost_with_its_files() -> None:
    disk = disk_with(b"old")
    disk.make_directory(f"{ROOT}/inner")
    disk.close(disk.open(f"{ROOT}/inner/file", "create"))
    disk.sync_directory(f"{ROOT}/inner")

    disk.cut_power("unsynced")

    assert disk.list(ROOT) == ["file"]


def test_unsynced_write_survives_process_kill_but_not_power_cut() -> None:
    disk = disk_with(b"old")
    disk.pwritev(disk.open(PATH, "write"), [b"new"], 0)

    disk.kill()
    after_kill = read(disk)
    disk.cut_power("unsynced")

    assert after_kill == b"new"
    assert read(disk) == b"old"


def test_retrying_failed_flush_does_not_make_data_durable() -> None:
    disk = disk_with(b"old")
    handle = disk.open(PATH, "write")
    disk.pwritev(handle, [b"new"], 0)
    disk.failing = True
    with pytest.raises(OSError, match="input/output error"):
        disk.sync(handle)

    disk.sync(handle)
    disk.cut_power("unsynced")

    assert read(disk) == b"old"


def test_background_flush_covers_only_writes_before_it_began() -> None:
    disk = disk_with(bytes(2 * SECTOR_BYTES))
    handle = disk.open(PATH, "write")
    disk.pwritev(handle, [b"a" * SECTOR_BYTES], 0)
    begun = disk.begin_sync(handle)
    disk.pwritev(handle, [b"b" * SECTOR_BYTES], SECTOR_BYTES)
    disk.end_sync(begun)

    disk.cut_power("unsynced")

    assert read(disk) == b"a" * SECTOR_BYTES + bytes(SECTOR_BYTES)


def test_all_calls_fail_after_scheduled_power_cut() -> None:
    disk = disk_with(b"old")
    handle = disk.open(PATH, "write")
    disk.cut_at = disk.calls + 1

    with pytest.raises(PowerCut):
        disk.pwritev(handle, [b"new"], 0)
    with pytest.raises(PowerCut):
        disk.size(handle)
    disk.cut_power("unsynced")

    assert read(disk) == b"old"


def test_full_disk_allows_overwrite_but_not_growth() -> None:
    disk = disk_with(b"old")
    handle = disk.open(PATH, "write")
    disk.full = True

    disk.pwritev(handle, [b"new"], 0)
    with pytest.raises(OSError, match="no space left"):
        disk.pwritev(handle, [b"longer"], 0)

    assert read(disk) == b"new"


def test_flipped_bit_persists_until_restored_or_overwritten() -> None:
    disk = disk_with(b"aaaa")

    disk.flip(PATH, 1)
    disk.flip(PATH, 2)
    disk.pwritev(disk.open(PATH, "write", dsync=True), [b"b"], 2)
    turned = read(disk)
    disk.put_back()

    assert turned == b"a`ba"
    assert read(disk) == b"aaba"


def test_old_places_lists_only_ranges_before_last_durable_write() -> None:
    disk = disk_with(b"first")
    handle = disk.open(PATH, "write", dsync=True)
    disk.pwritev(handle, [b"second"], 5)

    places = disk.old_places(ROOT)

    assert [(place.offset, place.length) for place in places] == [(0, 5)]


def test_old_places_excludes_ranges_overwritten_by_last_write() -> None:
    disk = disk_with(b"long and unfinished")
    handle = disk.open(PATH, "write", dsync=True)
    for offset, data in ((0, b"first"), (5, b"second")):
        disk.pwritev(handle, [data], offset)

    assert [(place.offset, place.length) for place in disk.old_places(ROOT)] == [(0, 5)]


@pytest.mark.parametrize("is_full", [False, True], ids=["erasure", "short write"])
def test_old_places_excludes_ranges_that_no_whole_record_follows(is_full: bool) -> None:
    disk = disk_with(b"first")
    handle = disk.open(PATH, "write")
    disk.full_in_place = is_full
    with suppress(OSError):
        disk.pwritev(handle, [b"record" * 100 if is_full else bytes(40)], 5)
    disk.sync(handle)
    disk.full_in_place = False

    disk.pwritev(handle, [b"unflushed"], 5)

    assert disk.old_places(ROOT) == []


def test_file_lock_is_exclusive_until_process_ends() -> None:
    disk = disk_with(b"")
    disk.lock(f"{ROOT}/lock", b"1")
    with pytest.raises(BlockingIOError):
        disk.lock(f"{ROOT}/lock", b"2")

    disk.kill()

    assert disk.lock(f"{ROOT}/lock", b"2") > 0
