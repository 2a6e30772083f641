"""Tests of FilePacer, which flushes and frees table files in small steps."""

import os
from contextlib import closing

import pytest

from aegis_replication.storage._disk_store import file_pacing
from aegis_replication.storage._disk_store.file_pacing import STEP_BYTES, FilePacer


@pytest.fixture
def flushed_sizes(monkeypatch):
    """Return the list of the sizes that files had when they were flushed."""
    sizes = []
    monkeypatch.setattr(file_pacing, "sync_descriptor", lambda descriptor: sizes.append(os.fstat(descriptor).st_size))
    return sizes


def test_a_table_file_is_flushed_whenever_it_has_grown(tmp_path, flushed_sizes):
    (tmp_path / "LOG").write_bytes(b"no table")
    with closing(FilePacer(str(tmp_path))) as pacer:
        for size in 10, 10, 30:
            (tmp_path / "1.sst").write_bytes(bytes(size))
            pacer.step()

    assert flushed_sizes == [10, 30]


def test_deleted_file_is_freed_at_once_on_a_nearly_full_volume(tmp_path, flushed_sizes, monkeypatch):
    monkeypatch.setattr(file_pacing, "_FREE_BYTES_MIN", 2**70)
    file = tmp_path / "1.sst"
    file.touch()
    os.truncate(file, 3 * STEP_BYTES)
    with closing(FilePacer(str(tmp_path))) as pacer:
        pacer.step()
        file.unlink()

        pacer.step()

        assert flushed_sizes == [3 * STEP_BYTES]
        assert not pacer._deleted_descriptors


def test_deleted_file_is_truncated_in_steps_unless_hard_linked(tmp_path, flushed_sizes):
    files = [tmp_path / "1.sst", tmp_path / "2.sst"]
    for file in files:
        file.touch()
        os.truncate(file, 3 * STEP_BYTES)
    os.link(files[1], tmp_path / "copy")
    with closing(FilePacer(str(tmp_path))) as pacer:
        pacer.step()
        flushed_sizes.clear()

        for file in files:
            file.unlink()
        for _ in range(4):
            pacer.step()

    assert flushed_sizes == [2 * STEP_BYTES, STEP_BYTES]
    assert (tmp_path / "copy").stat().st_size == 3 * STEP_BYTES


def test_only_the_newest_files_stay_open(tmp_path, flushed_sizes):
    with closing(FilePacer(str(tmp_path), open_files_max=2)) as pacer:
        for number in range(4):
            (tmp_path / f"{number}.sst").touch()
            pacer.step()

        assert list(pacer._descriptors_by_name) == ["2.sst", "3.sst"]
