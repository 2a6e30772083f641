"""A storage engine that says which commands add data, on a small volume."""

import shutil
import sqlite3
from contextlib import closing

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import StorageEngine, handles
from tests.support.sql_engines import Execute, MoreTables, Select, SqlEngine, example

pytestmark = pytest.mark.long


class PlainSql(StorageEngine):
    kind = "plain-sql"

    def open(self, directory):
        self.db = sqlite3.connect(directory / "data.db", isolation_level=None)
        self.db.execute("pragma auto_vacuum = full")
        self.db.execute("pragma secure_delete = fast")  # or a deletion would need room for its rows

    def checkpoint(self, directory):
        with closing(sqlite3.connect(directory / "data.db")) as copy:
            self.db.backup(copy)

    def close(self):
        self.db.close()

    @handles(Execute)
    def execute(self, command):
        return example.Result([], self.db.execute(command.sql, command.parameters).rowcount)

    @handles(Select)
    def select(self, query):
        return self.db.execute(query.sql).fetchall()


async def fill(db, targets, insert):
    """Insert until that is refused, and return the number of rows."""
    for rows in range(1000):
        try:
            await db.call(insert, timeout=3, **targets[rows % len(targets)])
        except aegis.DiskFull:
            return rows
    pytest.fail("no insert was refused")


@pytest.mark.parametrize(
    ("engine", "shards"),
    [
        (PlainSql, None),
        (MoreTables, 3),
        pytest.param(PlainSql, 3, marks=pytest.mark.variant),
        pytest.param(SqlEngine, None, marks=pytest.mark.variant),
    ],
)
async def test_a_full_engine_is_restarted_read_backed_up_and_emptied_and_then_grows(engine, shards, volume, tmp_path):
    insert = Execute("insert into blobs values (?)", [b"x" * 250_000])
    async with aegis.open(volume / "data", state_machine=engine, shards=shards, timeout=30) as db:
        targets = [{"shard": each.id} for each in await db.shard_map()] if shards else [{}]
        for target in targets:
            await db.call(Execute("create table blobs (v)"), **target)
        rows = await fill(db, targets, insert)

    async with aegis.open(volume / "data", state_machine=engine, shards=shards, timeout=30) as db:
        rows += await fill(db, targets, insert)
        print(f"full at {rows} rows, with {shutil.disk_usage(volume).free >> 20} MiB free")
        assert sum([(await db.query(Select("select count(*) from blobs"), **each))[0][0] for each in targets]) == rows
        await db.backup(tmp_path / "backup")
        for target in targets:
            await db.call(Execute("delete from blobs"), **target)

        for number in range(rows // 3):
            await db.call(insert, **targets[number % len(targets)])
    assert rows > 30
