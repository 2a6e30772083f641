"""The rules of examples/replicated_sql.py: what it runs, what it refuses, and what its snapshots hold."""

import resource
import signal
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

import aegis_replication as aegis
from aegis_replication.state_machine.base import Failure
from aegis_replication.testing import check_durable_machine
from tests.support.sql_example import Execute, Transaction, example

ENDLESS = "with recursive n(i) as (select 1 union all select i + 1 from n)"
LARGEST = 2**63 - 1


class Database:
    """An open machine with the calls that a node makes."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.machine = directory, machine_in(directory)
        self.machine.open()

    def entry(self, *commands: Any) -> list[Any]:
        """Apply commands as one entry, and return their results. A text stands for a statement."""
        commands = tuple(Execute(each) if isinstance(each, str) else each for each in commands)
        for command in commands:
            self.machine.check(command)
        self.machine.begin(None)
        results = [self.machine.handlers[type(command)](command) for command in commands]
        self.machine.commit(1, 1, {})
        return results

    def given(self, *commands: Any) -> None:
        assert [result for result in self.entry(*commands) if isinstance(result, Failure)] == []

    def query(self, sql: str) -> Any:
        result = self.machine.query(msgspec.msgpack.encode(Execute(sql)))
        return result if isinstance(result, Failure) else result["rows"]

    def state(self) -> list[bytes]:
        return list(self.machine.freeze())

    def restore(self, pieces: list[bytes]) -> int:
        """Restore a snapshot, and return the number of steps."""
        return len(list(self.machine.restore_at(pieces, 1, 1, {})))

    def close(self) -> None:
        self.machine.close()


def machine_in(directory: Path) -> Any:
    directory.mkdir(exist_ok=True)
    return example.sql(aegis.ReplicaInfo(directory, "n1"))


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Callable[[str], Database]]:
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(closing(Database(tmp_path / name)))


@pytest.fixture
def db(database: Callable[[str], Database]) -> Database:
    made = database("first")
    made.given("create table t (id integer primary key, v unique)", "insert into t values (1, 'now')")
    return made


def test_machine_keeps_the_contract(tmp_path):
    create = Execute("create table if not exists t (v)")
    commands = [Transaction([create, Execute("insert into t values (?)", [number])]) for number in range(24)]

    check_durable_machine(lambda name: machine_in(tmp_path / name), commands)


async def test_client_gets_results_and_errors_of_its_statements():
    async with aegis.open(state_machine=aegis.PerReplica(example.sql)) as db:
        await db.call(Execute("create table t (a, b)"))

        named = await db.call(Execute("insert into t values (:a, :b) returning b", {"a": 1.5, "b": b"\xff"}))
        read = await db.query(Transaction([Execute("select * from t where a = ?", [1.5]), Execute("select null")]))

        assert named == {"rows": [[b"\xff"]], "rowcount": 1, "lastrowid": 1}
        assert [each["rows"] for each in read] == [[[1.5, b"\xff"]], [[None]]]
        with pytest.raises(aegis.CommandFailed, match="no such table"):
            await db.call(Execute("delete from missing"))
        for count in 0, 1001:
            with pytest.raises(aegis.InvalidCommand, match="length"):
                await db.call(Transaction([Execute("select 1")] * count))


async def test_result_may_be_longer_than_a_row():
    async with aegis.open(state_machine=aegis.PerReplica(example.sql)) as db:
        result = await db.call(Execute("values (zeroblob(9e5)), (zeroblob(9e5))"))

        assert result["rows"] == [[bytes(900_000)]] * 2


def test_last_rowid_comes_only_from_the_same_command(db):
    parent, child = Execute("insert into t values (7, 'a')"), Execute("insert into t (v) values (last_insert_rowid())")

    both, later = db.entry(Transaction([parent, child]), "update t set v = v returning last_insert_rowid()")

    assert [each["lastrowid"] for each in both] == [7, 8]
    assert db.query("select v from t where id = 8") == [(7,)]
    assert later == {"rows": [(0,)] * 3, "rowcount": 3, "lastrowid": 0}


def test_date_functions_work_on_given_times(db):
    db.given("create table d (at, day as (date(at, '+1 day')))", "create index by_year on d (strftime('%Y', at))")

    (result,) = db.entry("insert into d values ('2024-02-28') returning day")

    assert result["rows"] == [("2024-02-29",)]


@pytest.mark.parametrize(
    "expression",
    [
        *("random()", "randomblob(4)", "changes()", "total_changes()", "current_timestamp", "current_date"),
        *("date()", "time('NOW')", "strftime('%s')", "unixepoch('n' || 'ow')", "julianday(x'6e6f77')"),
        *("date('now' || char(0) || 'x')", "datetime(0, 'localtime')", "datetime(0, 'utc')"),
    ],
)
def test_nondeterministic_function_is_refused_wherever_it_is_called(db, expression):
    db.given(
        f"create table with_default (a, b default ({expression}))",
        f"create view with_view as select {expression}",
        f"create trigger with_trigger after delete on t begin select {expression}; end",
    )
    uses = f"select {expression}", "insert into with_default (a) values (1)", "select * from with_view", "delete from t"

    results = db.entry(*uses)
    db.close()
    db.machine.open()

    assert db.entry(*uses) == results
    assert all("differs between nodes" in result.detail[1] for result in results)


def test_now_is_refused_as_a_parameter_and_as_a_value_of_a_column(db):
    results = db.entry(Execute("select date(?)", ["now"]), "select date(v) from t")

    assert [result.detail[0] for result in results] == ["Refused"] * 2


@pytest.mark.parametrize(
    "sql",
    [
        *("select sqlite_version()", "select * from sqlite_master", "select * from dbstat", "explain select 1"),
        *("select * from pragma_page_count", "delete from 'AEGIS_sessions'", "alter table t rename to aegis_t"),
        *("create table c (p references t deferrable initially deferred)", "create table c (_rowid_)"),
        "create table c (a integer) strict",
    ],
)
def test_reserved_word_is_refused_before_the_log(db, sql):
    with pytest.raises(aegis.InvalidCommand, match="is reserved"):
        db.machine.check(Transaction([Execute("select 1"), Execute(sql)]))


def test_generated_column_is_refused_for_an_existing_table(db):
    with pytest.raises(aegis.InvalidCommand, match="generated column"):
        db.machine.check(Execute("alter table t add column a as (v ->> 'a')"))


FAILING = [
    *("pragma foreign_keys = off", "attach ':memory:' as other", "analyze", "vacuum", "commit", "rollback", "begin"),
    *("savepoint s", "release command", "create temp table x (a)", "create table temp.x (a)", "nonsense"),
    *("create view temp.x as select 1", "create trigger temp.x after insert on t begin select 1; end"),
    *("create virtual table x using fts5(a)", "select 1; select 2", "select '\0'", "select cast(x'ff' as text)"),
    *(f"insert or {how} into t (v) values ('new'), ('now')" for how in ("abort", "fail", "rollback")),
    *("delete from t", "insert into child values (99)", "insert into t values ('text', 1)", "select zeroblob(2e6)"),
    *(f"{ENDLESS} select count(*) from n", f"{ENDLESS} insert into t (v) select i from n"),
    *(f"{ENDLESS} select zeroblob(1e5) from n", "select json_extract('{}', cast(x'ff' as text))"),
    *(f"insert into t values ({LARGEST}, 1), (null, 2)", f"update t set id = {LARGEST} where id = 1"),
    f"insert into counted values ({LARGEST}), (null)",
    *(Execute("select ?", given) for given in ([], [1, 2], [[1]], [2**63], {"a": 1})),
    Transaction([Execute("insert into t (v) values ('new')"), Execute("create table x (a)"), Execute("nonsense")]),
]


@pytest.mark.parametrize("command", FAILING, ids=lambda command: ascii(command)[-50:])
def test_failed_command_leaves_the_rest_of_its_entry(db, command):
    db.given(
        "create table child (parent references t)",
        "create table counted (id integer primary key autoincrement)",
        "create trigger keep before delete on t begin select raise(rollback, 'kept'); end",
    )
    before, between, after = (Execute("insert into t (v) values (?)", [each]) for each in "abc")

    results = db.entry(before, command, between, command, after)

    assert [isinstance(result, Failure) for result in results] == [False, True, False, True, False]
    assert db.query("select * from t order by id") == [(1, "now"), (2, "a"), (3, "b"), (4, "c")]
    assert db.query("select name from sqlite_schema where name = 'x'") == []


def test_limit_of_steps_is_the_same_at_each_repetition(db, monkeypatch):
    monkeypatch.setattr(example, "STEPS_MAX", 1000)
    counts = [Execute(f"{ENDLESS} select count(*) from (select i from n limit ?)", [n]) for n in range(200)]

    first, second = ([isinstance(result, Failure) for result in db.entry(*counts)] for _ in range(2))

    assert first == second == sorted(first)
    assert set(first) == {False, True}


@pytest.mark.parametrize(
    "sql",
    [
        *("delete from t", "create table x (a)", "create temp table x (a)", "pragma query_only = off", "begin"),
        *("vacuum into '{directory}/copy'", "select * from aegis_sessions", f"{ENDLESS} select count(*) from n"),
    ],
)
def test_query_that_would_write_or_never_end_fails(db, sql):
    before = db.state()

    result = db.query(sql.format(directory=db.directory))

    assert isinstance(result, Failure)
    assert db.state() == before
    assert not (db.directory / "copy").exists()


def test_query_may_read_the_clock_and_the_schema(db):
    rows = db.query("select date() > '2000', tbl_name from sqlite_schema, json_each('[1]') where name = 't'")

    assert rows == [(1, "t")]


def test_damaged_file_raises_instead_of_failing_the_command(db):
    db.close()
    with (db.directory / "0.db").open("r+b") as file:
        file.seek(-2 * 4096, 2)  # the table t and its index
        file.write(b"\xff" * 2 * 4096)
    db.machine.open()

    with pytest.raises(sqlite3.DatabaseError, match="malformed"):
        db.entry("insert into t (v) values (2)")


def test_disk_without_room_raises_instead_of_failing_the_command(db):
    db.machine.begin(None)
    limits, handler = resource.getrlimit(resource.RLIMIT_FSIZE), signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2**20, limits[1]))
    try:
        result = db.machine.handlers[Execute](
            Execute(f"{ENDLESS} insert into t (v) select zeroblob(1e5 + i) from n limit 50")
        )

        assert result["lastrowid"] == 51
        with pytest.raises(sqlite3.OperationalError, match="disk"):
            db.machine.commit(1, 2, {})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)


def test_restored_replica_continues_like_the_original(db, database):
    db.given(
        'create table "odd ""name" (a, b real, twice as (b * 2), kept as (b + 1) stored)',
        "create table pairs (a, b, c, primary key (b desc, a)) without rowid",
        "create table counted (id integer primary key autoincrement, parent references t)",
        "create trigger note after insert on counted begin insert into pairs (a, b) values (new.id, 0); end ;",
        "create index by_c on pairs (c) where c > 0 ;",
        "create index by_a on pairs (a) -- a comment",
        "create view sums as select sum(a) from pairs -- a comment\n;",
        "create table dropped (a)",
        "create table copied as select * from t",
        "drop table dropped",
        "insert into counted values (5, 1), (9, 1)",
        "delete from counted where id = 9",
        """insert into "odd ""name" (rowid, a, b) values (-3, cast(x'ff00fe' as text), 0.1), (40, x'ff', 9e999),
           (41, '', null), (42, x'', 1), (43, 1.0, 2), (44, '1', 3)""",
        "alter table pairs add column d default 'old'",
        "alter table t rename to renamed",
    )
    copy = database("copy")
    copy.given("create table replaced (a)")
    later = [
        'select rowid, typeof(a), hex(a), b, twice, kept from "odd ""name"',
        "insert into counted (parent) values (1)",
        "create index by_d on pairs (d)",
        "create table last as select * from pairs",
        "select * from sums, pairs",
    ]

    copy.restore(db.state())

    assert copy.state() == db.state()
    assert copy.entry(Transaction([*map(Execute, later)])) == db.entry(Transaction([*map(Execute, later)]))
    assert copy.state() == db.state()
    assert copy.query("select id from counted") == [(5,), (10,)]


def test_snapshot_is_made_and_restored_in_small_pieces(db, database):
    db.given(f"{ENDLESS} insert into t (v) select printf('%1000d', i) from n limit 1000")

    pieces = db.state()

    assert max(map(len, pieces)) < 1.1 * example.PIECE_BYTES
    assert database("copy").restore(pieces) == len(pieces) > 10


def test_frozen_copy_outlasts_a_restore(db, database):
    expected, frozen = db.state(), db.machine.freeze()

    db.restore(database("empty").state())
    db.given("create table other (a)")

    assert list(frozen) == expected
    db.close()
    assert [path.name for path in db.directory.iterdir()] == ["1.db"]


def test_thread_runs_only_one_checkpoint_after_a_commit(db, monkeypatch):
    """Before SQLite 3.51.3, a second one can lose a concurrent commit."""
    db.machine._thread.submit(int).result()
    statements, connection = [], sqlite3.connect(db.directory / "0.db")
    connection.set_trace_callback(statements.append)
    monkeypatch.setattr(sqlite3, "connect", lambda _: connection)

    assert db.machine._copy_log()

    assert statements == ["pragma wal_checkpoint"]


def test_log_of_sqlite_starts_over_once_a_frozen_copy_is_dropped(db):
    def grow() -> int:
        """Write with a checkpoint after every other entry, and return by how much the log has grown."""
        size = (db.directory / "0.db-wal").stat().st_size
        for _ in range(10):
            db.machine._copy_at = 0.0
            db.given("insert into t (v) values (null)")
            db.machine._thread.submit(int).result()
        return (db.directory / "0.db-wal").stat().st_size - size

    frozen = db.machine.freeze()
    assert grow() > 0

    del frozen
    grow()

    assert grow() == 0


@pytest.mark.parametrize("index", ['t("email")', 't(lower("email"))', 't(a) where "email" is not null'])
def test_added_column_cannot_change_what_an_index_holds(tmp_path, index):
    with closing(Database(tmp_path)) as db:
        db.given("create table t(a)", "insert into t values (1)", f"create index i on {index}")
        db.entry("alter table t add column email text")

        db.given("delete from t where a = 1")


@pytest.mark.parametrize("default", ["false", "-null", "(1)", "9223372036854775807"])
def test_added_column_needs_a_plain_default(tmp_path, default):
    with pytest.raises(aegis.InvalidCommand, match="a short number, a string or NULL"):
        machine_in(tmp_path).check(Execute(f"alter table t add column b text default {default}"))


def test_statements_of_a_transaction_share_their_steps(tmp_path):
    with closing(Database(tmp_path)) as db:
        inserts = [Execute("insert into t values (1)")] * 600
        db.given("create table t(a)", Transaction([*inserts, Execute("update t set a = 2")]))


def test_only_an_alter_statement_counts_as_one_and_it_must_come_first(tmp_path):
    with closing(Database(tmp_path)) as db:
        db.given("create table t(a)", "/* flags */ alter table t add b boolean default false")
        db.given("create view alternatives as select * from absent", "insert into t(a) values ('Walter')")
        db.given("drop view alternatives")

        with pytest.raises(aegis.InvalidCommand, match="must come first"):
            db.entry(Transaction([Execute('create index i on t("c")'), Execute("-- later\nALTER table t add c")]))
