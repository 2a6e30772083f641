"""Tests that a process without free file descriptors can still write its log and snapshots."""

import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.files import RealFiles
from tests.support.storage_lab import Lab

if sys.platform == "win32":
    pytest.skip("has no limit of open files that a process can lower", allow_module_level=True)

import resource


class Leak:
    """Simulates other code in the process that uses up all free file descriptors."""

    def __init__(self) -> None:
        self._taken: list[int] = []

    def take_all(self) -> None:
        try:
            while True:
                self._taken.append(os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            if error.errno != errno.EMFILE:
                raise

    def end(self) -> None:
        while self._taken:
            os.close(self._taken.pop())


@pytest.fixture
def leak() -> Iterator[Leak]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    highest = max(int(name) for name in os.listdir("/dev/fd"))
    resource.setrlimit(resource.RLIMIT_NOFILE, (highest + 30, hard))
    leak = Leak()
    try:
        yield leak
    finally:
        leak.end()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def open_handles() -> int:
    return len(os.listdir("/dev/fd"))


def test_log_and_snapshots_work_when_descriptors_are_exhausted(tmp_path: Path, leak: Leak) -> None:
    storage = DirectoryStorage.open(tmp_path / "data", Lab.identity, segment_bytes=16 * 1024)
    storage.recover()

    for index in range(1, 201):
        leak.take_all()
        storage.write([Lab.append(index, index + 1, size=1000)], durable=True)
        leak.take_all()
        storage.maintain()
        if index in (60, 120, 180):
            writer = storage.snapshots.create(1, Lab.meta(index))
            leak.take_all()
            writer.write(b"state")
            writer.finish()
    segments = storage.stats().segments
    leak.end()
    storage.close()

    again = DirectoryStorage.open(tmp_path / "data", segment_bytes=16 * 1024)
    found = again.recover()[1]
    again.close()
    assert segments > 10
    assert found.snapshot == Lab.meta(180)
    assert found.entries == list(Lab.entries(181, 201, size=1000))


def test_close_releases_all_descriptors(tmp_path: Path, leak: Leak) -> None:
    before = open_handles()
    storage = DirectoryStorage.open(tmp_path / "data", Lab.identity, segment_bytes=16 * 1024)
    storage.recover()
    leak.take_all()
    storage.mark()
    leak.end()

    storage.close()

    assert open_handles() == before


def test_spare_descriptors_work_when_stdin_is_closed(tmp_path: Path) -> None:
    """Descriptor 0 is then free, but neither a spare descriptor nor a log file may use it."""
    opened = """if True:
        import os, resource, sys
        from aegis_replication.storage.files import RealFiles
        files = RealFiles()
        os.close(0)
        files.lock(sys.argv[1] + "/lock", b"me")
        print(os.open(os.devnull, os.O_RDONLY))
        resource.setrlimit(resource.RLIMIT_NOFILE, (30, 30))
        try:
            while True:
                os.open(os.devnull, os.O_RDONLY)
        except OSError:
            os.close(0)
        print(files.open(sys.argv[1] + "/log", "create"))
    """

    ran = subprocess.run([sys.executable, "-c", opened, str(tmp_path)], capture_output=True, text=True, check=False)

    assert ran.stderr == ""
    free, log = map(int, ran.stdout.split())
    assert free == 0
    assert log > 2


def test_open_raises_emfile_without_spare_descriptors(tmp_path: Path, leak: Leak) -> None:
    files = RealFiles()  # holds no lock, so it is no node's

    leak.take_all()
    with pytest.raises(OSError, match="Too many open files"):
        files.open(str(tmp_path / "log"), "create")
    leak.end()

    assert not (tmp_path / "log").exists()
