"""Random statements have the same results on examples/sql_engine.py as on plain `sqlite3`."""

import asyncio
import logging
import sqlite3
from contextlib import closing
from random import Random

import pytest

import aegis_replication as aegis
from tests.support.sql_engines import Database, Execute, Select, SqlEngine, Transaction, example

SCHEMA = [
    "create table t (id integer primary key, v int unique check (v != 13)) strict",
    "create table child (id integer primary key autoincrement, parent references t on delete cascade)",
    "create virtual table words using fts5(body)",
]
WRITES = [
    *(f"insert or {how} into t (v) values (:a), (:b)" for how in ("abort", "fail", "ignore", "replace")),
    "insert into t (v) values (:a) returning *",
    "insert into t (v) values (:a), (:text)",
    "insert into t (id, v) values (:a, :b) on conflict (id) do update set v = v + 1",
    "update t set v = v + :b where v > :a",
    "delete from t where v between :a and :b returning id",
    "insert into child (parent) values (:a)",
    "insert into words values (:text)",
    "insert into words (rowid, body) values (null, :text), (:a, :text)",
    "update words set body = :text where rowid = :a",
    "delete from words where rowid = :a",
    "select rowid, rank from words(:text) order by rank limit 3",
    "insert into extra (a) values (:text)",
    "select * from extra",
    "select * from seen",
]
CHANGES = [
    *("create table extra (a text) strict", "create virtual table extra using fts5(a)", "drop table extra"),
    *("alter table extra add b int default 7", "alter table extra drop b", "create index i on extra (a)"),
    *("create view seen as select * from t", "drop view seen", "insert into words (words) values ('optimize')"),
    *("create trigger note after insert on t begin insert into words values (new.v); end", "drop trigger note"),
]
STATE = [
    *(f"select * from {name}" for name in ("t", "child", "words", "words('w1')")),
    "select sql from sqlite_schema where name not like 'aegis%'",
]


def commands(random, count):
    def statement():
        values = {"a": random.randrange(40), "b": random.randrange(40), "text": f"w{random.randrange(5)} w1"}
        return Execute(random.choice(CHANGES if random.random() < 0.2 else WRITES), values)

    return [Transaction([statement() for _ in range(random.choice([1, 1, 2, 3]))]) for _ in range(count)]


def expected(plain, command):
    """Run a command as a transaction of its own. Return its results, or the text of its failure."""
    try:
        with plain:
            plain.execute("begin")
            cursors = (plain.execute(each.sql, each.parameters) for each in command.statements)
            return [example.Result(cursor.fetchall(), cursor.rowcount) for cursor in cursors]
    except sqlite3.Error as error:
        return str(aegis.CommandFailed(type(error).__name__, str(error)))


async def make_leader(db, name):
    async with asyncio.timeout(30):
        while True:
            try:
                return await db.transfer_leader(name)
            except aegis.ChangeRefused:  # it hasn't caught up yet
                await asyncio.sleep(0.02)


@pytest.fixture
def plain():
    with closing(sqlite3.connect(":memory:", isolation_level=None, cached_statements=0)) as db:
        db.executescript(";".join(["pragma foreign_keys = on", *SCHEMA]))
        yield db


@pytest.mark.parametrize("seed", range(2))
def test_results_depend_neither_on_batches_nor_on_restarts(plain, tmp_path, seed):
    random = Random(seed)
    with closing(Database(tmp_path / "batched")) as batched, closing(Database(tmp_path / "single")) as single:
        batched.given(*SCHEMA)
        single.given(*SCHEMA)
        for _ in range(25):
            batch = commands(random, random.randrange(1, 20))
            if random.random() < 0.2:
                restarted = random.choice([batched, single])
                restarted.open(restarted.directory)

            for command, result in zip(batch, batched.batch(*batch), strict=True):
                assert result == single.batch(command)[0] == expected(plain, command), command

        assert [*map(batched.rows, STATE)] == [plain.execute(sql).fetchall() for sql in STATE]


@pytest.mark.long
async def test_cluster_answers_like_sqlite_through_kills_and_snapshots(plain, tmp_path, caplog):
    caplog.set_level(logging.INFO)
    random, options = Random(0), {"snapshot_threshold": 10, "trailing_entries": 1, "timeout": 30}
    async with aegis.LocalCluster(3, state_machine=SqlEngine, directory=tmp_path, **options) as cluster:
        db = cluster.client()
        await db.call(Transaction([*map(Execute, SCHEMA)]))
        for name in "n1", "n2", "n3":
            await make_leader(db, name)
            await cluster.kill(name)
            for command in commands(random, 80):
                try:
                    result = await db.call(command)
                except aegis.CommandFailed as error:
                    result = str(error)
                assert result == expected(plain, command), command
            await cluster.start(name)
            await make_leader(db, name)

            assert [await db.query(Select(sql)) for sql in STATE] == [plain.execute(sql).fetchall() for sql in STATE]
    assert "snapshot from" in caplog.text
