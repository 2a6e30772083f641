"""A directory of the disk store, with checkpoints, layers and undo records, opens with either store."""

import tarfile
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication.errors import ConfigError, StorageError
from aegis_replication.storage._disk_store import opening
from aegis_replication.storage.inspection import Inspection
from tests.support import variants

EXPECTED = [b"1", *(b"%d" % number for number in range(1, 99)), None]


@pytest.fixture
def directory(tmp_path, small_segments):
    with tarfile.open(Path(__file__).with_name("disk-store-1.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    return tmp_path / "n1"


async def values(directory, store):
    async with aegis.open(directory, store=store) as db:
        return [item and item.value for item in await db.get_many([f"{number:02}" for number in range(100)])]


async def test_golden_store_verifies_and_opens_as_disk_store(directory):
    with Inspection(directory) as inspection:
        assert inspection.verify() == []

    assert await values(directory, "auto") == EXPECTED
    assert (directory / "store").exists()


def described(directory):
    """Return the contents and the time of the last change of everything below `directory`."""
    return {path: (path.is_file() and path.read_bytes(), path.stat().st_mtime_ns) for path in directory.rglob("*")}


def test_offline_inspection_changes_no_file(directory):
    before = described(directory)

    with Inspection(directory) as inspection:
        assert inspection.verify() == []
        assert inspection.groups()
        assert all(list(inspection.pieces(snapshot)) for snapshot in inspection.snapshots())

    assert described(directory) == before


@variants.quick("disk")
@pytest.mark.parametrize("store", ["memory", "disk"])
async def test_directory_opens_after_interrupted_store_conversion(directory, store, monkeypatch):
    def first_group_only(snapshots, group, snapshot, full_pieces=opening.full_pieces):
        if group != 2:
            raise StorageError("interrupted")
        return full_pieces(snapshots, group, snapshot)

    with monkeypatch.context() as patch:
        patch.setattr(opening, "full_pieces", first_group_only)
        with pytest.raises(StorageError, match="interrupted"):
            await values(directory, "memory")

    assert await values(directory, store) == EXPECTED
    assert (directory / "store").exists() == (store == "disk")


async def test_missing_disk_extra_error_gives_install_command(directory, monkeypatch):
    monkeypatch.setattr(opening, "find_spec", lambda name: None)

    with pytest.raises(ConfigError, match=r"pip install 'aegis-replication\[disk\]'"):
        await values(directory, "auto")
