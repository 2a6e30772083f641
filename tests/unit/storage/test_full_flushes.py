"""On macOS, where `fsync` stops at the drive's cache, directories and the examples' files get a full flush."""

import os
import sys
from contextlib import closing, contextmanager
from runpy import run_path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from aegis_replication._base.system.private_files import flush_name
from aegis_replication.config.remembered import replace_file
from aegis_replication.storage.files import RealFiles
from tests.support.sql_example import PATH, example

pytestmark = pytest.mark.posix("imitates the fcntl of macOS")


@contextmanager
def full_flushes():
    """Imitate macOS, and yield a list of the inodes that get a full flush."""
    inodes = []
    fcntl = SimpleNamespace(F_FULLFSYNC=51, fcntl=lambda descriptor, _: inodes.append(os.fstat(descriptor).st_ino))
    with (
        patch("aegis_replication._base.system.posix.files.fcntl", fcntl),
        patch.object(example, "fcntl", fcntl, create=True),
        patch.object(sys, "platform", "darwin"),
    ):
        yield inodes


def test_directories_are_flushed_fully(tmp_path):
    with full_flushes() as inodes:
        RealFiles().sync_directory(str(tmp_path))
        flush_name(str(tmp_path / "new"))

    assert inodes == [tmp_path.stat().st_ino] * 2


def test_an_optional_file_is_flushed_fully(tmp_path):
    with full_flushes() as inodes:
        replace_file(tmp_path / "notes", b"{}")

    assert inodes == [(tmp_path / "notes").stat().st_ino]


def test_replicated_sql_flushes_fully(tmp_path):
    machine = example.SqlMachine(tmp_path)
    with full_flushes() as inodes, closing(machine):
        machine.open()
        machine.sync(1, 1)

        assert inodes == [tmp_path.stat().st_ino, (tmp_path / "0.db-wal").stat().st_ino]
        assert machine._db.execute("pragma fullfsync").fetchall() == [(1,)]


def test_sqlite_machine_asks_for_full_flushes(tmp_path):
    with closing(run_path(str(PATH.with_name("sqlite_machine.py")))["Accounts"](tmp_path / "accounts.db")) as machine:
        machine.open()

        assert machine._db.execute("pragma fullfsync").fetchall() == [(1,)]
