"""The stored directory and backup of SQLiteEngine open with the same digest, and new files have the same layout."""

import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path

import pytest

import aegis_replication as aegis
from tests.golden.make_sqlite_engine import COUNT, Add, Alter, Digest, Samples

pytestmark = pytest.mark.usefixtures("small_segments")

DIGEST = "8b5f5dde6d1df8ad6fc0f81a8d2daffc"
"""Replicas compare their digests across releases and versions of SQLite, so a change needs another digest format."""

LAYOUT = """select application_id, auto_vacuum, journal_mode, t.name, t.wr, c.name, c.pk
    from pragma_application_id, pragma_auto_vacuum, pragma_journal_mode,
        pragma_table_list t, pragma_table_info(t.name) c
    where t.name glob 'aegis_*' order by t.name, c.cid"""


@pytest.mark.parametrize("is_backup", [False, True])
async def test_the_engine_continues_from_stored_files_with_their_digest(is_backup, tmp_path):
    with tarfile.open(Path(__file__).with_name("sqlite-engine-1.tar.xz")) as archive:
        archive.extractall(tmp_path, filter="data")
    if is_backup:
        await aegis.restore(tmp_path / "data.backup", tmp_path / "restored", cluster="new")

    async with aegis.open(tmp_path / ("restored" if is_backup else "data"), state_machine=Samples) as db:
        assert (await db.query(Digest())).hex() == DIGEST
        assert await db.call(Add()) == COUNT + 1


async def test_the_same_commands_make_the_stored_digest_and_the_documented_layout(tmp_path):
    async with aegis.open(tmp_path, state_machine=Samples) as db:
        for command in *[Add()] * (COUNT - 1), Alter(), Add():
            await db.call(command)
        assert (await db.query(Digest())).hex() == DIGEST

    with closing(sqlite3.connect(tmp_path / "machines/1/engine-state/engine.db")) as file:
        assert file.execute(LAYOUT).fetchall() == [
            (0x41454731, 1, "wal", "aegis_metadata", 1, "key", 1),
            (0x41454731, 1, "wal", "aegis_metadata", 1, "value", 0),
            (0x41454731, 1, "wal", "aegis_schema", 0, "text", 0),
        ]
