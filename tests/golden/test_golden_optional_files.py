"""The optional files of a data directory keep their meaning: `initial-values`, `clocks`, and those in `store`."""

import shutil
from contextlib import closing
from pathlib import Path

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._core.replica.downtime import Reading
from aegis_replication._server.node.clock_file import load_downtime, save_downtime
from aegis_replication.storage._disk_store.flush_mark import read_flush_mark, write_flush_mark
from aegis_replication.storage.base import Identity
from aegis_replication.storage.directory import DirectoryStorage
from tests.support.disk_extra import import_or_skip

GOLDEN = Path(__file__).parent


async def test_directory_with_the_initial_values_of_an_earlier_release_opens(tmp_path):
    async with aegis.open(tmp_path) as db:
        await db.put("key", "value")
    shutil.copy(GOLDEN / "initial-values-1.json", tmp_path / "initial-values")

    async with aegis.open(tmp_path) as db:
        assert (await db.get("key")).value == b"value"


def test_golden_clocks_are_read_and_written_unchanged(tmp_path, monkeypatch):
    monkeypatch.setattr(clock, "boot_id", lambda: "a boot")
    with closing(DirectoryStorage.open(tmp_path, Identity("aegis", "n1", 1))) as storage:
        file = Path(shutil.copy(GOLDEN / "clocks-1.json", tmp_path / "clocks"))

        downtime = load_downtime(storage, 0, has_remote_clients=True)
        file.unlink()
        save_downtime(storage, downtime)

    assert downtime.readings == {
        2: Reading(term=4, at_ms=2500.5, stamp_ms=1_700_000_000_000, lease_ms=16954.0),
        3: Reading(term=5, at_ms=2501.0, stamp_ms=1_700_000_000_001, lease_ms=None),
    }
    assert file.read_bytes() == (GOLDEN / "clocks-1.json").read_bytes()


def test_golden_garbage_file_decodes_to_expected_ranges(tmp_path):
    shutil.copy(GOLDEN / "garbage-1", tmp_path / "garbage")

    reclaimer = import_or_skip("reclaiming").Reclaimer(None, str(tmp_path))

    assert reclaimer._garbage == [(b"\1jobs/0", b"\1jobs/9", 3_000_000), (b"\1k", b"\1k", 65_536)]
    assert reclaimer.is_due


def test_golden_flush_mark_is_read_and_written_unchanged(tmp_path):
    golden, file = (GOLDEN / "flushed-1").read_bytes(), tmp_path / "flushed"

    write_flush_mark(str(tmp_path), 2)

    assert file.read_bytes() == golden
    assert read_flush_mark(str(tmp_path)) == 2
