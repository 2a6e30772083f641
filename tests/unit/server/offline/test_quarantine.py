"""Tests of quarantine: it moves a damaged directory's files aside completely, even if it is interrupted."""

import errno
from collections import Counter
from random import Random

import pytest

from aegis_replication._server.offline.quarantine import quarantine
from aegis_replication.errors import DirectoryInUse, StorageError
from aegis_replication.log import HardState, LogWrite
from aegis_replication.simulation.disk import ROOT, PowerCut, SimulatedDisk
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage

PATH = f"{ROOT}/data"


def lived_in(seed: int = 0) -> SimulatedDisk:
    disk = SimulatedDisk(Random(seed), Counter())
    storage = DirectoryStorage.open(PATH, Identity("c", "n1", 7), files=disk, segment_bytes=16 * 1024)
    storage.recover()
    storage.write([LogWrite(1, 1, hard_state=HardState(3, "n2"))], durable=True)
    storage.close()
    return disk


def test_quarantine_keeps_all_files_and_lets_the_node_start_afresh() -> None:
    disk = lived_in()

    looked = quarantine(PATH, "D", is_to_change=False, files=disk)
    before = disk.list(PATH)
    done = quarantine(PATH, "D", is_to_change=True, files=disk)
    again = DirectoryStorage.open(PATH, Identity("c", "n1", 8), files=disk, segment_bytes=16 * 1024)

    assert looked == done
    assert (done.cluster, done.node) == ("c", "n1")
    assert done.moved == ("log/0000000001.wal", "identity")
    assert before == ["identity", "lock", "log", "snapshots"]
    assert disk.list(f"{PATH}/set-aside-D") == ["identity", "log", "snapshots"]
    assert again.recover() == {}
    assert again.identity.incarnation == 8


def test_interrupted_quarantine_blocks_startup_until_it_is_repeated() -> None:
    count = lived_in().calls
    total = 0
    for cut in range(1, 40):
        disk = lived_in(cut)
        assert disk.calls == count
        disk.cut_at = disk.calls + cut
        try:
            quarantine(PATH, "D", is_to_change=True, files=disk)
            break
        except PowerCut:
            total += 1
        disk.cut_power("some")
        names = disk.list(PATH)
        if not disk.list(f"{PATH}/log") and "identity" in names:
            with pytest.raises(StorageError):
                DirectoryStorage.open(PATH, files=disk, segment_bytes=16 * 1024).recover()
            disk.kill()
        if "identity" in names:
            quarantine(PATH, "later", is_to_change=True, files=disk)

        kept = [name for name in disk.list(PATH) if name.startswith("set-aside-")]
        assert len(kept) == 1, f"cut at {cut}: {kept}"
        assert disk.list(f"{PATH}/{kept[0]}") == ["identity", "log", "snapshots"], f"cut at {cut}"
        assert disk.list(f"{PATH}/{kept[0]}/log") == ["0000000001.wal"], f"cut at {cut}"
    assert total > 5


def test_quarantine_rejects_a_directory_in_use_or_without_identity() -> None:
    disk = lived_in()
    running = DirectoryStorage.open(PATH, files=disk, segment_bytes=16 * 1024)

    with pytest.raises(DirectoryInUse):
        quarantine(PATH, "D", is_to_change=True, files=disk)
    running.close()
    quarantine(PATH, "D", is_to_change=True, files=disk)

    with pytest.raises(StorageError, match="has no identity file"):
        quarantine(PATH, "D", is_to_change=True, files=disk)


@pytest.mark.parametrize("part", ["store", "snapshots"])
def test_files_on_another_volume_are_set_aside_within_it(monkeypatch, part) -> None:
    disk = lived_in()
    disk.make_directory(f"{PATH}/{part}")
    disk.make_directory(f"{PATH}/{part}/lost+found")
    rename = disk.rename

    def rename_within_volume(source: str, target: str) -> None:
        if source.startswith(f"{PATH}/{part}/") != target.startswith(f"{PATH}/{part}/"):
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        rename(source, target)

    monkeypatch.setattr(disk, "rename", rename_within_volume)
    for stamp in "DE":
        disk.close(disk.open(f"{PATH}/{part}/CURRENT", "create"))
        quarantine(PATH, stamp, is_to_change=True, files=disk)
        DirectoryStorage.open(PATH, Identity("c", "n1", 8), files=disk, segment_bytes=16 * 1024).close()

    assert disk.list(f"{PATH}/{part}") == ["lost+found", "set-aside-D", "set-aside-E"]
    assert disk.list(f"{PATH}/{part}/set-aside-D") == disk.list(f"{PATH}/{part}/set-aside-E") == ["CURRENT"]
