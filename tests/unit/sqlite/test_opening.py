"""An SQLiteEngine that can't work is refused with an error that says what to change."""

import sqlite3
from functools import cache, cached_property

import pytest

import aegis_replication as aegis
from aegis_replication._server import local_cluster
from aegis_replication.errors import IncompatibleVersion
from tests.support.sqlite_clusters import (
    Scripted,
    _engines_in_virtual_time,  # noqa: F401
    command,
    in_virtual_time,
    query,
    running,
    scripted,
)
from tests.support.storage_engines import SqliteTally
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

EDITED = scripted(schema="create table t (v unique, w)")
MISSPELLED = scripted(schema="create tables t (v)")


@pytest.fixture(autouse=True)
def _brief_start(monkeypatch):
    monkeypatch.setattr(local_cluster, "START_SECONDS", 0)


async def start(engine, **options):
    async with running(engine, timeout=3, **options):
        pass


@pytest.mark.parametrize("shards", [None, 1])
@pytest.mark.parametrize("decorator", [cached_property, cache])
@in_virtual_time
async def test_cached_member_is_refused(decorator, shards):
    with pytest.raises(aegis.InvalidArgument, match=r"Scripted\.total is cached.*omit the cache"):
        await start(scripted(total=decorator(lambda engine: 0)), shards=shards)


@pytest.mark.parametrize("shards", [None, 1])
@in_virtual_time
async def test_sqlite_before_3_37_is_refused(shards, monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 36, 0))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.36.0")

    with pytest.raises(
        IncompatibleVersion, match=r"needs SQLite 3\.37 or later, but this Python has 3\.36\.0: upgrade"
    ):
        await start(Scripted, shards=shards)


@pytest.mark.parametrize(
    ("statement", "advice"),
    [("create table other (v)", "`schema` for the first tables"), ("pragma journal_mode = wal", "omit pragma")],
)
@in_virtual_time
async def test_configure_cannot_write(statement, advice):
    with pytest.raises(sqlite3.ProgrammingError, match=advice):
        await start(scripted(configure=lambda engine, db: db.execute(statement)))


@in_virtual_time
async def test_open_of_a_subclass_cannot_use_the_connection():
    with pytest.raises(RuntimeError, match=r"only handlers can use self\.db: put tables in `schema`"):
        await start(scripted(open=lambda engine, directory: engine.db))


@pytest.mark.parametrize(
    ("schema", "cause"),
    [
        ("create tables t (v)", 'near "tables": syntax error'),
        ("begin; create table t (v); commit", "omit BEGIN"),
        ("create table t as select random()", "random.. differs between replicas"),
        ("create table t as select current_timestamp", "insert such rows with a command"),
        ("create table t (v references t deferrable initially deferred)", "omit INITIALLY DEFERRED"),
        ("create table aegis_users (v)", "belong to the node"),
        (["create table t (v)"], "one string"),
    ],
)
@in_virtual_time
async def test_invalid_schema_is_refused_and_its_correction_starts(schema, cause, tmp_path):
    with pytest.raises(aegis.InvalidArgument, match=rf"Scripted\.schema .*{cause}"):
        await start(scripted(schema=schema), directory=tmp_path)

    async with running(directory=tmp_path) as (_, db):
        assert await db.query(query("select * from t")) == []


@in_virtual_time
async def test_edited_schema_is_refused_and_the_first_one_still_opens_the_changed_tables(tmp_path):
    async with running(directory=tmp_path) as (_, db):
        await db.call(command("alter table t add w"))
        await db.call(command("insert into t values (1, 2)"))

    with pytest.raises(IncompatibleVersion, match=r"schema was edited.*call_all.*\ncreate table t \(v unique\)"):
        await start(EDITED, directory=tmp_path)

    async with running(scripted(schema="\n create table t( -- the user's\n  v unique\n)\n"), directory=tmp_path) as (
        _,
        db,
    ):
        assert await db.query(query("select * from t")) == [[1, 2]]


@pytest.mark.parametrize("name", ["[a--b]", "`a--b`", '"a--b"'])
@in_virtual_time
async def test_edit_after_a_quoted_name_with_dashes_is_refused(name, tmp_path):
    await start(scripted(schema=f"create table t ({name} int)"), directory=tmp_path)

    with pytest.raises(IncompatibleVersion, match="schema was edited"):
        await start(scripted(schema=f"create table t ({name} text)"), directory=tmp_path)


@pytest.mark.parametrize("name", ["links.db", "engine.db"])
def test_files_of_another_engine_are_refused_and_left_unchanged(name, tmp_path):
    other = sqlite3.connect(tmp_path / name)
    other.execute("create table links (name, url)")
    other.close()
    before = (tmp_path / name).read_bytes()

    with pytest.raises(IncompatibleVersion, match=r"holds the files of another engine.*copy the rows"):
        Scripted().open(tmp_path)

    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {name: before}


WITH_SHARDS = pytest.mark.parametrize(
    ("earlier", "engine", "cause"),
    [
        (None, MISSPELLED, "schema fails"),
        (Scripted, EDITED, "schema was edited"),
        (SqliteTally, scripted(kind=SqliteTally.kind), "holds the files of another engine"),
    ],
    ids=["invalid", "edited", "foreign"],
)


async def error_with_shards(earlier, engine, directory):
    if earlier:
        await start(earlier, shards=1, directory=directory)
    with pytest.raises(aegis.AegisError) as raised:
        await start(engine, shards=1, directory=directory)
    return raised.value


@WITH_SHARDS
@in_virtual_time
async def test_log_says_why_a_shard_cannot_open(earlier, engine, cause, tmp_path, caplog):
    await error_with_shards(earlier, engine, tmp_path)

    assert cause in caplog.text


@WITH_SHARDS
@in_virtual_time
async def test_local_cluster_says_why_a_shard_cannot_open(earlier, engine, cause, tmp_path):
    assert cause in str(await error_with_shards(earlier, engine, tmp_path))
