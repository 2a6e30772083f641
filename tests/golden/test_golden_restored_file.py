"""A directory that was restored from a plain SQLite file keeps that file's application id in `aegis_schema`."""

import pytest

import aegis_replication as aegis
from tests.golden.archives import unpack
from tests.golden.make_restored_file import APPLICATION_ID, Notes, fill
from tests.support.sqlite_files import read

pytestmark = pytest.mark.usefixtures("small_segments")

OWN_ROW = "select name from pragma_table_info('aegis_schema')", "select * from aegis_schema", "pragma application_id"


async def test_export_of_the_stored_directory_is_the_file_with_its_id_and_later_rows(tmp_path):
    async with aegis.open(unpack("restored-file-16", "data", tmp_path), state_machine=Notes) as db:
        await db.export_sqlite(exported := tmp_path / "out.db")

    assert read(exported, "pragma application_id") == [(APPLICATION_ID,)]
    assert read(exported, "select name from sqlite_master") == [("notes",)]
    assert read(exported, "select * from notes") == [("restored",), ("added",)]


async def test_new_restore_keeps_the_id_where_the_stored_one_does(tmp_path):
    await fill(tmp_path)

    new, stored = (
        [read(data / "machines/1/engine-state/engine.db", sql) for sql in OWN_ROW]
        for data in (tmp_path / "data", unpack("restored-file-16", "data", tmp_path / "stored"))
    )

    assert new == stored == [[("text",), ("application_id",)], [(Notes.schema, APPLICATION_ID)], [(0x41454731,)]]
