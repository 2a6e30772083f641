"""Storage on the files of Windows, which restricts renaming and deleting open ones."""

import logging
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from aegis_replication import sync
from aegis_replication._base.system.windows import files as windows_files
from aegis_replication._server.observability.process_memory import used_bytes
from aegis_replication._server.shared_process import _NodeLog
from aegis_replication.errors import ConfigError, DirectoryInUse
from aegis_replication.storage._disk_store import opening
from aegis_replication.storage.directory import take_lock
from aegis_replication.storage.files import RealFiles, is_full, opened
from tests.support.disk_extra import real_require_engine

pytestmark = pytest.mark.usefixtures("small_segments")

files = RealFiles()


@pytest.fixture
def path(tmp_path):
    (tmp_path / "file").write_bytes(b"old")
    return str(tmp_path / "file")


def test_deleted_file_stays_readable_and_its_name_is_free(path, tmp_path):
    with opened(files, path, "read") as old:
        files.unlink(path)
        with opened(files, path, "create") as new:
            assert (files.pread(old, 9, 0), files.pread(new, 9, 0)) == (b"old", b"")

    assert os.listdir(tmp_path) == ["file"]


@pytest.mark.parametrize("change", [files.unlink, lambda path: files.rename(path, f"{path}.new")])
def test_change_waits_for_a_program_that_has_the_file_open_briefly(path, change, monkeypatch):
    with open(path, "rb") as scanner:
        monkeypatch.setattr(windows_files.time, "sleep", lambda seconds: scanner.close())
        change(path)
        assert scanner.closed

    assert not os.path.exists(path)


def test_rename_fails_if_a_program_keeps_the_target_open(path, tmp_path, monkeypatch):
    monkeypatch.setattr(windows_files.time, "sleep", lambda seconds: None)
    (tmp_path / "new").write_bytes(b"new")

    with open(path, "rb") as reader:
        with pytest.raises(PermissionError) as refusal:
            files.rename(str(tmp_path / "new"), path)
        assert (reader.read(), refusal.value.filename2) == (b"old", path)


def test_threads_write_and_read_one_handle_at_their_own_offsets(path):
    def write_and_read(number):
        files.pwritev(handle, [bytes([number]), memoryview(b"\r\n\x1a")], 4 * number)
        return files.pread(handle, 4, 4 * number)

    with opened(files, path, "write") as handle, ThreadPoolExecutor(8) as threads:
        assert list(threads.map(write_and_read, range(256))) == [b"%c\r\n\x1a" % number for number in range(256)]


@pytest.mark.parametrize(("code", "expected"), [(39, True), (112, True), (1295, True), (5, False)])
def test_each_error_code_for_a_full_disk_is_recognized(path, code, expected, monkeypatch):
    monkeypatch.setattr(windows_files.ctypes, "get_last_error", lambda: code)

    with opened(files, path, "read") as handle, pytest.raises(OSError, match="WinError") as failure:
        files.pwritev(handle, [b"new"], 0)

    assert is_full(failure.value) == expected


def test_path_with_a_null_character_is_refused(path):
    with pytest.raises(ValueError, match="null character"):
        files.unlink(f"{path}\0.tmp")


def test_readers_share_a_directory_and_exclude_a_writer(tmp_path):
    files.close(take_lock(files, str(tmp_path)))
    readers = [take_lock(files, str(tmp_path), shared=True) for _ in range(2)]

    with pytest.raises(DirectoryInUse):
        take_lock(RealFiles(), str(tmp_path))

    for reader in readers:
        files.close(reader)
    files.close(take_lock(files, str(tmp_path)))


def test_directory_of_a_running_node_is_neither_moved_nor_deleted(tmp_path):
    directory = tmp_path / "data"
    with closing(sync.open(directory)) as db:
        db.put("before", "1")
        with pytest.raises(PermissionError):
            directory.rename(tmp_path / "moved")
        for name in ("identity", "lock", "log/0000000001.wal"):
            with pytest.raises(PermissionError):
                (directory / name).unlink()
        db.put("after", "2")

    with sync.open(directory) as db:
        assert db.count() == 2
    shutil.rmtree(directory)  # nothing is left open


def test_directory_with_a_disk_store_is_refused_and_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(opening, "require_engine", real_require_engine)
    with sync.open(tmp_path) as db:
        db.put("a", "b")
    (tmp_path / "store").mkdir()

    with pytest.raises(ConfigError, match="the disk store isn't available on Windows"), sync.open(tmp_path):
        pass

    assert (tmp_path / "store").is_dir()


def test_file_system_and_used_memory_are_known(tmp_path):
    assert files.filesystem(str(tmp_path)) != "unknown"
    assert used_bytes() > 1_000_000


def test_directory_opens_by_a_path_with_the_prefix_for_long_paths(tmp_path):
    with sync.open(f"\\\\?\\{tmp_path}\\data") as db:
        db.put("key", "value")

    with sync.open(tmp_path / "data") as db:
        assert db.get("key").value == b"value"


def test_shared_nodes_log_keeps_its_records_while_a_viewer_prevents_the_rotation(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "dup2", lambda *descriptors: None)
    path = tmp_path / "node.log"

    with closing(_NodeLog(path, maxBytes=20, backupCount=1)) as handler, path.open():
        for number in range(9):
            handler.emit(logging.makeLogRecord({"msg": f"record {number}"}))

    assert path.read_text().count("record") == 9
