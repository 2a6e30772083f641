"""Tests of the statements that examples/sql_engine.py runs or refuses."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime

import pytest

import aegis_replication as aegis
from aegis_replication.testing import check_machine
from tests.support import sql_example
from tests.support.sql_engines import Database, Execute, Select, SqlEngine, Transaction, example, sharded

ENDLESS = "with recursive n(i) as (select 1 union all select i + 1 from n)"
FAILING = [
    *("pragma foreign_keys = off", "attach ':memory:' as other", "analyze", "vacuum", "create temp table x (a)"),
    *("commit", "/* */ END", "rollback", "begin immediate", "select 1; commit"),
    *("release aegis_block", 'rollback to "AEGIS_block"', "select * from aegis_metadata", "select * from dbstat"),
    *("select random()", "select '\0'", "select cast(x'ff' as text)", f"{ENDLESS} select zeroblob(1e5) from n"),
    *(f"insert or {how} into t (v) values ('new'), ('now')" for how in ("abort", "fail")),
    *("insert into child values (99)", "insert or ignore into t values (50, 1), ('text', 2)"),
    *(Execute("select ?", given) for given in ([], [[1]], [2**63], {"a": 1})),
    Transaction([Execute("insert into t (v) values ('new')"), Execute("create table x (a)"), Execute("nonsense")]),
]


def insert(value):
    return Execute("insert into t (v) values (?)", [value])


@pytest.fixture
def db(tmp_path):
    with closing(Database(tmp_path)) as made:
        made.given(
            "create table t (id integer primary key, v any unique) strict",
            "create table child (parent references t)",
            "create virtual table words using fts5(body)",
            insert("now"),
        )
        yield made


@pytest.mark.long
def test_engine_keeps_the_contract():
    create = Execute("create table t (v int unique) strict"), Execute("create virtual table words using fts5(body)")
    writes = [Transaction([Execute("insert into words values (?)", [f"a {n}"]), insert(n)]) for n in range(10)]
    queries = [Select(f"select * from {source}") for source in ("t", "words('a')")]

    check_machine(SqlEngine, [*create, *writes], queries)


def test_failed_command_leaves_the_rest_of_its_batch(db):
    for command in FAILING:
        before, failure, after = db.batch(insert("a"), command, insert("b"))

        assert isinstance(failure, str), command
        assert before == after == example.Result([], 1), command
        assert db.rows("select * from t order by id") == [(1, "now"), (2, "a"), (3, "b")], command
        db.given("delete from t where id > 1", "create table x (a)", "drop table x")


async def test_statement_that_ends_the_transaction_is_refused_without_effect():
    async with aegis.open(state_machine=SqlEngine) as db:
        await db.call(Execute("create table t (v unique)"))

        with pytest.raises(aegis.InvalidCommand, match="replace ROLLBACK with ABORT"):
            await db.call(Transaction([insert(1), Execute("insert or rollback into t values (1)")]))

        await db.call(insert(2))
        assert await db.query(Select("select * from t")) == [(2,)]


def test_full_text_functions_work_in_commands_and_queries(db):
    search = "select highlight(words, 0, '[', ']') from words where words match 'tea' order by bm25(words)"

    _, found = db.batch("insert into words values ('green tea'), ('coffee')", search)

    assert found.rows == db.rows(search) == [("green [tea]",)]


def test_query_that_would_write_or_return_endless_rows_fails(db):
    for sql in (
        *("begin", "pragma query_only = off", "with a as (select 1) insert into t (v) select * from a"),
        *("select * from AEGIS_metadata", f"{ENDLESS} select zeroblob(1e5) from n"),
    ):
        with pytest.raises(aegis.CommandFailed):
            db.rows(sql)

    assert db.rows("select date() > '2000', v from sqlite_schema, t where name = 't'") == [(1, "now")]


def test_damaged_file_raises_instead_of_failing_the_command(db):
    [(page,)] = db.rows("select rootpage from sqlite_schema where name = 't'")
    db.close()
    with (db.directory / "engine.db").open("r+b") as file:
        file.seek((page - 1) * 4096)
        file.write(b"\xff" * 4096)
    db.open(db.directory)

    [outcome] = db.run_dry(0, [insert(2)])

    assert isinstance(outcome.value, sqlite3.DatabaseError)


def test_checkpoint_lacks_deleted_rows(db, tmp_path):
    db.given(insert("secret"), insert("secret" * 10_000), insert("kept"))
    db.given("delete from t where v like 'secret%'")

    (copy := tmp_path / "copy").mkdir()
    db.checkpoint(copy)

    assert [b"secret" in path.read_bytes() for path in copy.iterdir()] == [False]


@pytest.mark.parametrize("request_type", [Execute, Select, sql_example.Execute])
def test_only_a_datetime_without_a_zone_is_refused(request_type):
    aware = datetime(2026, 3, 1, tzinfo=UTC)
    naive = aware.replace(tzinfo=None)

    request_type("", [aware, naive.date(), str(naive)])
    for parameters in [1, naive], (naive,), {"at": naive}:
        with pytest.raises(aegis.InvalidArgument, match="datetime without a zone"):
            request_type("", parameters)


async def test_directory_of_the_earlier_example_is_refused_and_unchanged(tmp_path):
    def contents():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file() and path.name != "lock"}

    async with aegis.open(tmp_path, state_machine=type("Earlier", (SqlEngine,), {"kind": "sqlite"})):
        pass
    (tmp_path / "snapshots" / "1-1-1.tmp").write_text("a leftover, which the recovery of the log would delete")
    before = contents()

    with pytest.raises(aegis.ConfigError, match="holds a 'sqlite' machine"):
        await aegis.open(tmp_path, state_machine=SqlEngine).start()

    assert contents() == before


async def test_tenant_can_use_only_its_own_rows():
    async with aegis.LocalCluster(1, shards=4, state_machine=sharded.TenantsEngine) as cluster:
        db, balance = cluster.client(), "select balance from accounts where tenant = 'bob'"
        await db.call_all(Execute("create table accounts (tenant text primary key, balance int)"))
        await db.call(sharded.deposit("bob", 1))

        assert await db.query(sharded.TenantRead("bob", Select(balance))) == [(1,)]
        with pytest.raises(aegis.CommandFailed, match="ForeignRead"):
            await db.query(sharded.TenantRead("ada", Select(balance)))
        with pytest.raises(aegis.CommandFailed, match="ForeignRead"):
            await db.call(sharded.TenantWrite("ada", [Execute(balance)]))
