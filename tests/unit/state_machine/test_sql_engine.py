"""The rules of examples/sql_engine.py and its sandbox: what they run, what they refuse, and at what cost."""

import sqlite3
from contextlib import closing, suppress

import pytest

import aegis_replication as aegis
from aegis_replication.testing import check_machine
from tests.support.sql_engines import Database, Execute, Select, SqlEngine, Transaction, sandbox, sharded

ENDLESS = "with recursive n(i) as (select 1 union all select i + 1 from n)"
LARGEST = 2**63 - 1
FAILING = [
    *("pragma foreign_keys = off", "attach ':memory:' as other", "analyze", "vacuum", "explain select 1", ""),
    "select random()",
    *("commit", "/* */ END", "rollback", "begin immediate", "release block", "rollback to block", "select 1; commit"),
    *("create temp table x (a)", "create view temp.x as select 1", "create virtual table temp.x using fts5(a)"),
    *("create trigger temp.x after insert on t begin select 1; end", "create virtual table x using rtree(a, b, c)"),
    *("select date(v) from t", "select last_insert_rowid()", "select changes()", "drop table words_content"),
    *("select * from sqlite_schema", "delete from aegis_metadata", "delete from words_data", "select '\0'"),
    *("create table x (p references t deferrable initially deferred)", "alter table t add x as (v ->> 'a')"),
    *(f"insert or {how} into t (v) values ('new'), ('now')" for how in ("abort", "fail", "rollback")),
    *("delete from t", "insert into child values (99)", "insert or ignore into t values (50, 1), ('text', 2)"),
    *(f"{ENDLESS} select count(*) from n", f"{ENDLESS} insert into t (v) select i from n"),
    *(f"{ENDLESS} select zeroblob(1e5) from n", "select zeroblob(2e6)", "select cast(x'ff' as text)"),
    *(f"insert into t values ({LARGEST}, 1)", f"insert into t values ({LARGEST}, 1), (null, 2)"),
    *(f"update t set id = {LARGEST} where id = 1", f"insert into counted (id) values ({LARGEST}), (null)"),
    *(f"insert into words (rowid) values ({LARGEST})", "insert into stamped default values"),
    *(Execute("select ?", given) for given in ([], [[1]], [2**63], {"a": 1})),
    Transaction([Execute("insert into t (v) values ('new')"), Execute("create table x (a)"), Execute("nonsense")]),
]


def insert(value):
    return Execute("insert into t (v) values (?)", [value])


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.setattr(sandbox, "STEPS_MAX", 2000)
    monkeypatch.setattr(sandbox, "STEPS_PER_TICK", 100)
    with closing(Database(tmp_path / "first")) as made:
        made.given(
            "create table t (id integer primary key, v any unique) strict",
            "create table child (parent references t)",
            "create table counted (id integer primary key autoincrement)",
            "create table stamped (at default current_timestamp)",
            "create virtual table words using fts5(body)",
            "create trigger keep before delete on t begin select raise(rollback, 'kept'); end",
            insert("now"),
        )
        yield made


@pytest.mark.long
def test_engine_keeps_the_contract():
    create = Execute("create table t (v int unique) strict"), Execute("create virtual table words using fts5(body)")
    writes = [Transaction([Execute("insert into words values (?)", [f"a {n}"]), insert(n)]) for n in range(10)]
    queries = [Select(f"select * from {source}") for source in ("t", "words('a')", "words_data")]

    check_machine(SqlEngine, [*create, *writes], queries)


def test_trial_undoes_only_its_own_changes_even_if_a_command_fails(db):
    for command in "create table other (v)", *FAILING:
        before = db.rows("select * from t")
        db.begin()
        db.apply(insert(f"kept {len(before)}"))
        with db.db.trial():
            db.apply(insert("tried"))
            db.apply(command)
        db.apply("delete from t")  # rolls back, so that the batch is repeated
        db.commit()

        rows = db.rows("select * from t")
        assert (len(rows), "tried" in str(rows)) == (len(before) + 1, False)
    db.given("create table other (v)")


def test_failed_command_leaves_the_rest_of_its_batch(db):
    for command in FAILING:
        db.begin()
        db.save_metadata({b"key": b"value"})

        before, first, between, second, after = map(db.apply, [insert("a"), command, insert("b"), command, insert("c")])

        assert before == between == after == sandbox.Result([], 1), command
        assert isinstance(first, str), command
        assert first == second
        assert db.apply("select * from t order by id").rows == [(1, "now"), (2, "a"), (3, "b"), (4, "c")], command
        assert "no such table" in db.apply("select * from x")
        assert db.load_metadata() == {b"key": b"value"}
        db.db.rollback()


def test_failed_command_leaves_a_surrounding_savepoint(db):
    db.begin()
    db.apply(insert("kept"))
    for command in FAILING:
        with suppress(LookupError), db.db.savepoint():
            db.apply(insert("tried"))
            db.apply(command)
            assert db.apply("select count(*) from t").rows == [(3,)], command
            raise LookupError
    db.commit()

    assert db.rows("select v from t order by id") == [("now",), ("kept",)]


def test_plain_insert_is_one_statement_that_is_prepared_once(tmp_path, monkeypatch):
    prepared, run, authorize = [], [], sandbox.Writer._authorize
    monkeypatch.setattr(sandbox.Writer, "_authorize", lambda *call: prepared.append(call) or authorize(*call))
    with closing(Database(tmp_path)) as db:
        db.given("create table t (v unique)")
        db.given(insert(0))
        prepared.clear()
        db.db.set_trace_callback(run.append)

        db.given(insert(1), insert(2))

    assert [sql.split()[0] for sql in run] == ["begin", "insert", "insert", "commit"]
    assert prepared == []


def test_limit_of_steps_ignores_earlier_calls(db):
    counts = [Execute(f"{ENDLESS} select count(*) from (select i from n limit ?)", [n]) for n in range(70, 130)]

    rising, falling = db.batch(*counts), db.batch(*reversed(counts))

    assert rising == falling[::-1]
    assert {type(result) for result in rising} == {sandbox.Result, str}


def test_endless_insert_of_large_rows_ends_at_the_limit_of_pages(db, monkeypatch):
    monkeypatch.setattr(sandbox, "NEW_PAGES_MAX", 10)
    db.given("create table big (v)")

    _, failure, _ = db.batch(insert("a"), f"{ENDLESS} insert into big select zeroblob(1e4) from n", insert("b"))

    assert "more than 10 pages" in failure
    assert db.rows("select v from t union all select v from big order by v") == [("a",), ("b",), ("now",)]


def test_limit_of_pages_ignores_earlier_commands_and_metadata(db, monkeypatch):
    monkeypatch.setattr(sandbox, "NEW_PAGES_MAX", 10)
    db.given("create table big (v)")

    for n in range(8):
        db.begin()
        db.transaction(Transaction([Execute("insert into big values (zeroblob(3e4))")] * 2))
        db.save_metadata({bytes(n): bytes(30_000)})
        db.commit()

    assert db.rows("select count(*) from big") == [(16,)]
    assert len(db.load_metadata()) == 8


def test_error_is_the_same_for_a_cached_statement(db):
    db.given(Execute("insert into child values (?)", [1]), "drop table child")

    assert "no such table" in db.batch("insert into child values (?)")[0]


def test_full_text_functions_work_in_commands_and_queries(db):
    search = "select highlight(words, 0, '[', ']') from words where words match 'tea' order by bm25(words)"

    _, found = db.batch("insert into words values ('green tea'), ('coffee')", search)

    assert found.rows == db.rows(search) == [("green [tea]",)]


@pytest.mark.parametrize("earlier", [[], [insert("now")]], ids=["first failure", "within a savepoint"])
def test_failed_command_leaves_no_full_text_setting(db, earlier):
    search = "select rank from words('tea')"
    _, before = db.batch("insert into words values ('green tea')", search)
    setting = Execute("insert into words (words, rank) values ('rank', 'bm25(11.0)')")

    *_, after = db.batch(*earlier, Transaction([setting, insert("now")]), search)

    assert after.rows == before.rows


def test_added_column_cannot_change_what_an_index_holds(db):
    db.given("insert into child values (1)", 'create index i on child (lower("email"))')

    db.given("alter table child add email text", "delete from child where parent = 1")


def test_query_that_would_write_or_never_end_fails(db):
    for sql in (
        *("begin", "pragma query_only = off", "with a as (select 1) insert into t (v) select * from a"),
        *("select * from AEGIS_metadata", f"{ENDLESS} select count(*) from n"),
    ):
        with pytest.raises(aegis.CommandFailed):
            db.rows(sql)

    assert db.rows("select date() > '2000', v from sqlite_schema, t where name = 't'") == [(1, "now")]


def test_commands_and_flushes_continue_beside_a_checkpoint(db, tmp_path):
    copy = db.checkpoint(tmp_path)

    db.given(insert("later"))
    db.flush()
    copy()

    with closing(Database(tmp_path)) as copied:
        assert copied.rows("select v from t") == [("now",)]


def test_damaged_file_raises_instead_of_failing_the_command(db):
    [(page,)] = db.rows("select rootpage from sqlite_schema where name = 't'")
    db.close()
    with db.path.open("r+b") as file:
        file.seek((page - 1) * 4096)
        file.write(b"\xff" * 4096)
    db.open(db.path.parent)

    with pytest.raises(sqlite3.DatabaseError, match="malformed"):
        db.batch(insert(2))


async def test_only_the_shard_of_a_tenant_accepts_its_requests():
    write, read = sharded.TenantWrite("bob", [Execute("select 1")]), sharded.TenantRead("bob", Select("select 1"))
    async with aegis.LocalCluster(1, shards=4, state_machine=sharded.TenantsEngine) as cluster:
        db = cluster.client()

        assert (await db.call(write, key="bob"))[0].rows == await db.query(read, key="bob") == [(1,)]
        for send, request in (db.call, write), (db.query, read):
            with pytest.raises(aegis.CommandFailed, match="another shard"):
                await send(request, key="ada")
