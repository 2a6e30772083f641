"""The stored directories of SQLiteEngine open, and their logged recordings make the same rows again."""

import shutil
import tarfile
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication.sqlite import _replaying
from tests.golden.make_marked_declaration import OwnObjects, Undeclared
from tests.golden.make_recorded_engine import NAMES, VALUES, Add, Rows, Samples

pytestmark = pytest.mark.usefixtures("small_segments")


class WithoutHandlers(Samples):
    def add(self, command):
        raise aegis.CommandFailed("Removed", "")


@pytest.mark.parametrize("entry_format", [15, 16])
async def test_replay_of_the_stored_logs_makes_the_stored_rows_without_any_handler(entry_format, tmp_path, monkeypatch):
    monkeypatch.setattr(_replaying, "_platform", lambda: ("another",))  # so the checksums are verified
    with tarfile.open(Path(__file__).with_name(f"recorded-engine-{entry_format}.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    shutil.copytree(tmp_path / "data", tmp_path / "logs")
    for shard in 2, 3:  # those of the founding, whose logs begin with the empty state
        shutil.rmtree(tmp_path / f"logs/machines/{shard}/engine-state")

    async with aegis.open(tmp_path / "logs", state_machine=WithoutHandlers) as db:
        replayed = await db.query_all(Rows())
    async with aegis.open(tmp_path / "data", state_machine=Samples) as db:
        stored = await db.query_all(Rows())
        await db.call(Add("new"))

    assert replayed == stored
    assert len(stored) == 3
    assert sorted(repr(row[:2]) for rows in stored for row in rows) == sorted(
        repr((n, v)) for n in NAMES for v in VALUES
    )


@pytest.mark.parametrize(("name", "mark"), [("marked", ["aegis_unchecked"]), ("checked", [])])
async def test_replay_of_the_stored_logs_marks_the_declaration_and_removes_the_mark(name, mark, tmp_path):
    with tarfile.open(Path(__file__).with_name("marked-declaration-16.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    shutil.rmtree(tmp_path / name / "machines/1/engine-state")

    async with aegis.open(tmp_path / name, state_machine=Undeclared) as db:
        assert await db.query(OwnObjects()) == ["aegis_shard_by", *mark]
