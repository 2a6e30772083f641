"""Tests of `aegis sql`, and of `aegis restore` and `aegis export` with SQLite files."""

from contextlib import ExitStack
from functools import partial
from unittest.mock import Mock

import msgspec
import pytest

from aegis_replication import sync
from aegis_replication._core.auth.permissions import Permissions
from aegis_replication._core.protocol import wire
from aegis_replication._core.transactions.commands import IGNORING_LOCKS
from aegis_replication.cli import exit_codes
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.state_machine._sql_query import SqlQuery
from aegis_replication.state_machine.own import ENVELOPE_PREFIXES
from aegis_replication.storage_engine import Command, StorageEngine, handles
from tests.support.free_ports import addresses
from tests.support.sqlite_clusters import query, scripted
from tests.support.sqlite_files import contents, write
from tests.support.sqlite_votes import Count, SplittableVotes, Vote, Votes

pytestmark = pytest.mark.usefixtures("small_segments")

VOTES = "tests.support.sqlite_votes:Votes"


class Nothing(Command[None], frozen=True):
    pass


class TextTags(SQLiteEngine):
    kind = "text"

    @handles(Nothing)
    def nothing(self, command):
        pass


class NoSqlite(StorageEngine):
    kind = "other"
    open = checkpoint = lambda self, directory: None
    close = lambda self: None  # noqa: E731
    nothing = TextTags.nothing


@pytest.fixture
def serve(aegis, monkeypatch):
    """Return a function that opens the node to which the commands connect."""
    [address] = addresses(1)
    monkeypatch.setenv("AEGIS_ENDPOINTS", address)
    monkeypatch.setenv("AEGIS_TIMEOUT", "60")
    with ExitStack() as stack:
        yield lambda engine, *path, **options: stack.enter_context(
            sync.open(*path, listen=address, state_machine=engine, timeout=60, **options)
        )


def restore(aegis, source):
    flags = "--data", str(source.parent / "data"), "--name", "n1", "--cluster", "shop"
    return aegis("restore", str(source), "--state-machine", VOTES, *flags)


def test_file_goes_in_and_out_with_progress(aegis, serve, tmp_path):
    source = write(tmp_path / "app.db", f"{Votes.schema}; insert into votes values ('tea', 3)")

    restored = restore(aegis, source)
    serve(Votes, tmp_path / "data")
    exported = aegis("export", str(tmp_path / "out.db"))

    assert (restored.code, exported.code) == (0, 0)
    assert "checking the file" in restored.err
    assert "unpacking" in exported.err
    assert contents(tmp_path / "out.db") == contents(source)
    assert "already exists" in aegis("export", str(tmp_path / "out.db")).err
    assert aegis("export", str(tmp_path / "out.db"), "--force").code == 0


def test_restore_prints_each_obstacle_on_its_own_line(aegis, tmp_path):
    ran = restore(aegis, write(tmp_path / "app.db", "create table t (v default (random()))"))

    assert ran.code == exit_codes.USAGE
    assert len([line for line in ran.err.splitlines() if line.lstrip().startswith("- ")]) == 2


@pytest.mark.parametrize("engine", [Votes, TextTags])
def test_sql_prints_any_value_safely(aegis, serve, engine):
    serve(engine)
    sql = "select null a, x'00ff' a, cast(x'61ff' as text) b, char(27, 10) c, 1234567 d, 0.125 e, 1e999 f"

    assert aegis("sql", sql).out.split()[7:] == ["NULL", "x'00ff'", r"a\xff", r"\x1b\n", "1234567", "0.125", "inf"]
    assert aegis("sql", sql, "-o", "json").json == [
        {"a": None, "a:1": {"base64": "AP8="}, "b": r"a\xff", "c": "\x1b\n", "d": 1234567, "e": 0.125, "f": "inf"}
    ]


def test_sql_names_the_shard_of_each_row(aegis, serve):
    db = serve(SplittableVotes, shards=2)
    db.call(Vote("tea"))

    assert aegis("sql", "select * from votes", "-o", "json").json == [
        {"shard": db.shard_of("tea"), "name": "tea", "count": 1}
    ]


def test_sql_refuses_all_but_one_bounded_read_of_the_users_tables(aegis, serve):
    leak = "create view leak as select * from aegis_metadata"
    db = serve(scripted(schema=f"create table t (v); insert into t values (1); {leak}"))
    db.query(query("select * from aegis_metadata"))  # its compiled statement must not be reused
    numbers = "with recursive n (i) as (select 1 union all select i + 1 from n) select"

    for sql, expected in {
        "delete from t": "only reads",
        "with a as (select 1) delete from t returning v": "only reads",
        "/* */ release aegis_block": "only reads",
        "pragma user_version = 3": "only reads",
        "pragma query_only = off": "only reads",
        "pragma wal_checkpoint": "only reads",
        "select 1; delete from t": "several statements",
        "choose 1": "syntax error",
        "select * from absent": "no such table: absent",
        "select ?": "bindings",
        "-- nothing": "no query",
        "select * from aegis_metadata": "belongs to the node",
        "select count(*) from AEGIS_METADATA": "belongs to the node",
        "select * from leak": "belongs to the node",
        f"{numbers} i from n": "exceeds 10,000 rows or 4 MiB",
        f"{numbers} zeroblob(1000000) from n": "exceeds 10,000 rows or 4 MiB",
    }.items():
        ran = aegis("sql", "--", sql)
        assert (ran.code, ran.out, ran.err.count("\n")) == (exit_codes.USAGE, "", 1), (sql, ran.err)
        assert expected in ran.err, sql

    assert db.query(query("select v from t")) == [[1]]


def test_sql_stops_building_a_huge_value_that_a_handler_may_still_build(aegis, serve):
    db = serve(scripted(readers=1))
    sql = """with recursive n (i) as (select 1 union all select i + 1 from n limit 17)
        select length(group_concat(hex(zeroblob(1 << 19)), '')) from n"""

    assert "a value exceeds 16 MiB" in aegis("sql", sql).err
    assert db.query(query(sql)) == [[17 << 20]]


def test_sql_reads_virtual_tables_and_the_schema(aegis, serve):
    tables = "create virtual table t using fts5(v); create virtual table r using rtree(id, a, b)"
    serve(scripted(schema=f"{tables}; insert into t values ('tea')"))

    for sql in (
        "select * from t('tea')",
        "select count(*) from r",
        "pragma table_info(t)",
        "explain query plan select 1",
    ):
        assert len(aegis("sql", sql, "-o", "json").json) == 1


@pytest.mark.parametrize("engine", [None, NoSqlite])
def test_cluster_without_an_sqlite_engine_says_so(aegis, serve, engine, tmp_path):
    serve(engine)

    for words in ("sql", "select 1"), ("export", str(tmp_path / "out.db")):
        assert "doesn't run an SQLiteEngine" in aegis(*words).err
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("shards", [None, 2])
def test_only_an_admin_may_run_sql_or_export(aegis, serve, shards, monkeypatch, tmp_path):
    db = serve(SplittableVotes if shards else Votes, shards=shards)
    admin = db.add_user("root", "admin")
    monkeypatch.setenv("AEGIS_TOKEN", admin)
    assert aegis("sql", "select 1").code == 0

    monkeypatch.setenv("AEGIS_TOKEN", db.add_user("app", "write"))
    assert aegis("query", "tests.support.sqlite_votes:Count", '{"name": "tea"}').code == 0
    for words in ("sql", "select 1"), ("export", str(tmp_path / "out.db")):
        assert "lacks the role admin" in aegis(*words).err


@pytest.mark.parametrize("wrapper", [b"", IGNORING_LOCKS])
@pytest.mark.parametrize("envelope", ENVELOPE_PREFIXES)
def test_reader_is_denied_sql_in_every_envelope(wrapper, envelope):
    reader = Mock(is_cluster_admin=False, read=Mock(has=lambda key: True))
    check = partial(Permissions(has_keys=False, is_sharded=False).check, reader, wire.QUERY)

    assert check(wrapper + envelope + msgspec.msgpack.encode(SqlQuery("select 1"))).status == wire.DENIED
    assert check(wrapper + envelope + msgspec.msgpack.encode(Count("aegis sql"))) is None
