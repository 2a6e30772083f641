"""Backups and the offline tools on the files of Windows."""

import os
import random

import pytest

from aegis_replication import sync
from aegis_replication._server.offline.quarantine import quarantine
from aegis_replication._server.offline.restoring import restore
from aegis_replication.storage.inspection import Inspection

pytestmark = pytest.mark.usefixtures("small_segments")

VALUE = b"\r\n\n\x1a"


def test_backup_replaces_an_earlier_one_and_is_restored_from_a_file_and_a_stream(tmp_path):
    backup = tmp_path / "sauvé 店.backup"
    with sync.open(tmp_path / "data") as db:
        db.backup(backup)
        db.put("a", VALUE)
        db.backup(backup, overwrite=True)
    assert sorted(os.listdir(tmp_path)) == ["data", backup.name]

    sync.restore(backup, tmp_path / "file", cluster="new")
    chunks = [backup.read_bytes()[:3], backup.read_bytes()[3:20], backup.read_bytes()[20:]]
    restore(
        "-",
        tmp_path / "stream",
        cluster="new",
        node="n1",
        now_ms=1,
        ignore_clock=True,
        random=random.Random(1),
        stream=chunks,
    )

    for name in ("file", "stream"):
        with sync.open(tmp_path / name, cluster="new") as db:
            assert db.get("a").value == VALUE


def test_directory_without_a_lock_file_is_inspected_and_set_aside(tmp_path):
    with sync.open(tmp_path) as db:
        db.put("a", VALUE)
    (tmp_path / "lock").unlink()

    Inspection(tmp_path).close()
    moved = quarantine(tmp_path, "1", is_to_change=True).moved

    assert "log/0000000001.wal" in moved
    assert all((tmp_path / "set-aside-1" / name).exists() for name in moved)
    with sync.open(tmp_path) as db:
        assert db.get("a") is None
