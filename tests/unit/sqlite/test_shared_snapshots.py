"""Queries share a snapshot until the next commit begins."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from aegis_replication import command, query
from aegis_replication.sqlite import SQLiteEngine, _readers
from aegis_replication.sqlite._caches import EmptyContainers
from aegis_replication.sqlite._connection import GuardedConnection, running
from aegis_replication.sqlite._readers import Readers
from aegis_replication.storage_engine import ShardKey
from tests.support import sqlite_clusters
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


class Database:
    """A file with a writer and its Readers, whose statements are listed."""

    def __init__(self, path):
        self.writer, self.statements = sqlite3.connect(path, isolation_level=None, timeout=0), []
        self.writer.executescript("pragma synchronous = off; pragma journal_mode = wal; create table t (v)")
        self.readers = Readers(lambda: GuardedConnection(str(path), self._trace, None, 0), EmptyContainers())

    def _trace(self, db):
        db.set_trace_callback(self.statements.append)

    def add(self):
        with self.readers.without_snapshots():
            self.writer.execute("insert into t values (1)")

    def count(self, then=lambda db: None, *, may_share=True):
        def handler(_):
            [db] = running.values()
            [(rows,)] = db.execute("select count(*) from t")
            then(db)
            return rows

        return self.readers.run(handler, None, may_share)

    @property
    def snapshots(self):
        return sum("savepoint aegis_block" in each for each in self.statements)

    def has_readers(self):
        return self.writer.execute("pragma wal_checkpoint(truncate)").fetchone()[0]


@pytest.fixture
def it(tmp_path):
    database = Database(tmp_path / "db")
    with closing(database.writer), closing(database.readers):
        yield database


def test_queries_between_two_commits_begin_one_snapshot(it):
    before = [it.count(), it.count()]
    it.add()

    assert (before, [it.count(), it.count()], it.snapshots) == ([0, 0], [1, 1], 2)


def test_snapshot_of_a_query_that_a_commit_overtakes_is_not_kept(it):
    assert (it.count(lambda _: it.add()), it.count()) == (0, 1)


def test_snapshot_that_begins_during_a_commit_is_not_kept(it):
    with it.readers.without_snapshots():
        assert it.count() == 0
        it.writer.execute("insert into t values (1)")
        assert it.count() == 1


def test_idle_reader_does_not_keep_the_wal_from_being_emptied(it):
    it.add()
    it.count()
    assert it.has_readers()

    with it.readers.without_snapshots():
        assert not it.has_readers()


def test_request_that_may_not_share_sees_the_write_of_another_program(it):
    it.count()
    it.writer.execute("insert into t values (1)")

    assert (it.count(may_share=False), it.has_readers()) == (1, 0)


def test_savepoint_that_a_query_leaves_ends_with_the_snapshot(it):
    it.count(lambda db: db.execute("savepoint aegis_block"))
    it.add()

    assert it.count() == 1


def test_block_that_a_query_leaves_open_makes_no_later_query_stale(it):
    it.count()
    it.count(lambda db: db.__enter__())
    it.add()

    assert it.count() == 1


@pytest.mark.parametrize(
    "use",
    [lambda db: db.execute("select * from t"), lambda db: db.__enter__(), lambda db: db.__exit__(None, None, None)],
    ids=["statement", "start of a block", "end of a block"],
)
def test_connection_that_is_used_after_its_query_refuses_and_makes_no_later_query_stale(it, use):
    it.add()
    it.add()
    kept = []
    it.count(kept.append)

    with pytest.raises(sqlite3.ProgrammingError, match="only in handlers"):
        kept.append(use(kept[0]))
    it.add()

    assert it.count() == 3


def test_connection_whose_cleaning_fails_passes_nothing_to_the_next_query(it):
    class Unclosable:
        def close(self):
            raise MemoryError

    it.count()
    with pytest.raises(MemoryError):
        it.count(lambda db: db._cursors.extend([Unclosable, Unclosable]))

    assert it.count() == 0


def test_failed_query_ends_its_snapshot(it):
    it.add()
    it.count()

    with pytest.raises(ZeroDivisionError):
        it.count(lambda _: 1 / 0)

    assert not it.has_readers()


def test_snapshot_serves_a_limited_number_of_queries(it, monkeypatch):
    monkeypatch.setattr(_readers, "SHARERS_MAX", 3)

    for _ in range(7):
        it.count()

    assert it.snapshots == 3


def test_closing_ends_the_snapshot_although_a_cursor_is_still_referenced(it):
    it.add()
    cursors = []
    it.count(lambda db: cursors.append(db.execute("savepoint kept")))

    it.readers.close()

    assert not it.has_readers()


@in_virtual_time
async def test_with_shard_by_only_queries_with_keys_share_a_snapshot_and_its_schema():
    statements = []

    class Names(SQLiteEngine):
        kind, schema, shard_by = "names", "create table t (name text)", {"t": "name"}

        def configure(self, db):
            db.set_trace_callback(statements.append)

        @command
        def add(self, name: ShardKey[str]) -> None:
            self.db.execute("insert into t values (?)", [name])

        @query
        def one(self, name: ShardKey[str]) -> int:
            return self.db.execute("select count(*) from t where name = ?", [name]).fetchone()[0]

        @query
        def every(self) -> int:
            return self.db.execute("select count(*) from t").fetchone()[0]

    async with sqlite_clusters.running(Names) as (_, db):
        await db.call(Names.add, "a")
        await asyncio.sleep(1)  # of virtual time, in which the node does its own first reads
        await db.query(Names.one, "a")
        await db.query_all(Names.every.request())
        statements.clear()

        for _ in range(3):
            await db.query(Names.one, "a")
        for _ in range(2):
            await db.query_all(Names.every.request())

        assert [sum(part in each for each in statements) for part in ("savepoint", "schema_version")] == [3, 1]


@pytest.mark.parametrize(
    "sql", ["pragma index_list(u)", "pragma foreign_key_list(u)", "select * from pragma_index_list('u')"]
)
@in_virtual_time
async def test_pragma_of_a_query_sees_a_table_that_is_newer_than_its_connection(sql):
    async with sqlite_clusters.running() as (_, db):
        assert await db.query(sqlite_clusters.query(sql)) == []

        await db.call(sqlite_clusters.command("create table u (v unique references t (v))"))

        assert len(await db.query(sqlite_clusters.query(sql))) == 1
