"""The files of SQLiteEngine after a crash, and beside another program."""

import shutil
import sqlite3
from contextlib import closing

import pytest

import aegis_replication as aegis
from aegis_replication.sqlite import _engine
from tests.support.sqlite_notes import Names, Notes, Write
from tests.support.tally_clusters import until

pytestmark = pytest.mark.usefixtures("small_segments")


class Seeded(Notes):
    schema = f"{Notes.schema}; insert into notes values ('first', zeroblob(100000))"


def rows_after_open(directory):
    """Open the engine as a node does, commit once, and return the names of its rows."""
    (engine := Seeded()).open(directory)
    with closing(engine):
        assert engine.load_metadata() == {}
        engine.begin()
        engine.save_metadata({b"key": b"value"})
        engine.commit()
    with closing(sqlite3.connect(directory / "engine.db")) as db:
        assert db.execute("select * from pragma_auto_vacuum, pragma_journal_mode").fetchall() == [(1, "wal")]
        return db.execute("select name from notes").fetchall()


@pytest.mark.posix("copies files that SQLite has locked")
def test_a_crash_before_any_statement_of_the_first_open_leaves_a_directory_that_opens(tmp_path):
    (live := tmp_path / "live").mkdir()
    crashes = {}

    def crash(_=None):
        files = frozenset((path.name, path.read_bytes()) for path in live.iterdir())
        if files not in crashes:
            crashes[files] = shutil.copytree(live, tmp_path / str(len(crashes)))

    class Crashing(Seeded):
        def configure(self, db):
            db.execute("pragma cache_size = 1")  # so that uncommitted pages reach the WAL
            db.set_trace_callback(crash)

    (engine := Crashing()).open(live)
    with closing(engine):
        crash()

    assert len(crashes) >= 5
    assert [rows_after_open(each) for each in crashes.values()] == [[("first",)]] * len(crashes)


@pytest.mark.parametrize("suffix", ["-journal", "-wal", "-shm"])
@pytest.mark.parametrize("content", [b"", b"torn" * 200], ids=["empty", "torn"])
def test_an_empty_database_opens_beside_a_leftover_file(suffix, content, tmp_path):
    (tmp_path / "engine.db").touch()
    (tmp_path / f"engine.db{suffix}").write_bytes(content)

    assert rows_after_open(tmp_path) == [("first",)]


async def test_a_node_starts_after_its_first_schema_has_failed(tmp_path):
    class Mistyped(Notes):
        schema = f"{Notes.schema}; create tabel more (id)"  # codespell:ignore tabel

    with pytest.raises(aegis.AegisError, match=r"Mistyped\.schema fails"):
        await aegis.open(tmp_path, state_machine=Mistyped).__aenter__()

    async with aegis.open(tmp_path, state_machine=Seeded, timeout=30) as db:
        assert await db.query(Names()) == ["first"]


async def test_a_lock_of_another_program_stops_the_node_with_its_cause_and_loses_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(_engine, "_LOCK_SECONDS", 0.05)
    async with aegis.LocalCluster(1, state_machine=Notes, directory=tmp_path, timeout=30) as cluster:
        db, node = cluster.client(), cluster.nodes["n1"]
        await db.call(Write("before"))
        (path,) = tmp_path.glob("n1/machines/1/engine-state/engine.db")

        with closing(sqlite3.connect(path, isolation_level=None)) as other:
            other.execute("begin immediate")
            with pytest.raises(aegis.AegisError):
                await db.call(Write("locked"), timeout=0.2)
            await until(lambda: node.failure)
        await cluster.kill("n1")
        await cluster.start("n1")

        assert f"another program has locked {path} for 0.05 s: close that program" in str(node.failure)
        await db.call(Write("after"))
        assert await db.query(Names()) == ["before", "after"]


async def test_a_query_that_cannot_open_the_database_names_the_limit_of_open_files(tmp_path, monkeypatch):
    connect = _engine.GuardedConnection

    def connect_writers_only(path, configure, clock, *more):
        return connect(path if clock else str(tmp_path / "absent" / "engine.db"), configure, clock, *more)

    async with aegis.open(state_machine=Notes, timeout=30) as db:
        with monkeypatch.context() as patch:
            patch.setattr(_engine, "GuardedConnection", connect_writers_only)
            with pytest.raises(aegis.AegisError, match="unable to open database file: raise `ulimit -n`"):
                await db.query(Names())

        assert await db.query(Names()) == []
