"""SQLiteEngine supplies the methods of an engine's contract. These tests use the engines' real threads, or no node."""

import os
import sqlite3
import tempfile
from contextlib import closing
from unittest.mock import Mock

import pytest

from aegis_replication import sync
from aegis_replication._server.engines.checkpoints import EngineCheckpoints
from aegis_replication._server.engines.copy_space import CopySpace
from aegis_replication._server.engines.directories import EngineDirectories
from aegis_replication.errors import CommandFailed, StorageError
from aegis_replication.testing import check_machine
from tests.support import keyed_sql
from tests.support.sqlite_votes import Count, Ranking, SplittableVotes, Vote, Votes


def test_engine_with_a_schema_handlers_and_a_declaration_passes_the_check():
    commands = [*map(Vote, "aba"), Vote("c", -1), Vote("c", 2**63)]

    check_machine(SplittableVotes, commands, [Ranking(), *map(Count, "abc")])


def test_blocking_program_finds_its_rows_after_a_restart(tmp_path, small_segments):
    with sync.open(tmp_path, state_machine=Votes, timeout=60) as db:
        assert [db.call(Vote(name)) for name in ("tea", "mate", "tea")] == [1, 1, 2]

    with sync.open(tmp_path, state_machine=Votes, timeout=60) as db:
        assert db.query(Ranking()) == [("tea", 2), ("mate", 1)]


def save(engine, changes):
    engine.begin()
    engine.save_metadata(changes)
    engine.commit()


def test_checkpoint_is_copied_later_without_the_commits_in_between(tmp_path):
    for name in "live", "copy":
        (tmp_path / name).mkdir()
    with closing(Votes()) as engine:
        engine.open(tmp_path / "live")
        save(engine, {b"a": b"before"})

        copy = engine.checkpoint(tmp_path / "copy")
        save(engine, {b"a": None, b"b": b"after"})
        copy()

        assert engine.load_metadata() == {b"b": b"after"}
    with closing(Votes()) as engine:
        engine.open(tmp_path / "copy")
        assert engine.load_metadata() == {b"a": b"before"}


@pytest.mark.parametrize("size_bytes", [2**19, 9 * 2**20])
def test_files_shrink_after_a_deletion(size_bytes, tmp_path):
    def size():
        return sum(path.stat().st_size for path in tmp_path.iterdir())

    with closing(Votes()) as engine:
        engine.open(tmp_path)
        save(engine, {b"large": bytes(size_bytes)})
        assert size() > size_bytes

        save(engine, {b"large": None})

        assert size() < 2**17


def test_files_shrink_at_the_first_commit_after_a_long_query(tmp_path):
    with closing(Votes()) as engine:
        engine.open(tmp_path)
        save(engine, {b"large": bytes(2**20)})
        with closing(sqlite3.connect(tmp_path / "engine.db")) as reader:
            reader.executescript("begin; select * from votes")
            save(engine, {b"large": None})
            assert (tmp_path / "engine.db-wal").stat().st_size > 2**20

        save(engine, {b"small": b""})

        assert (tmp_path / "engine.db-wal").stat().st_size == 0


@pytest.fixture
def checkpoints(tmp_path):
    """Return the checkpoints of an open engine with 3 MiB, and the lock that all copies of its node share."""
    space, directories = CopySpace(), EngineDirectories(tmp_path, is_kept=True)
    directories.clean()
    directories.live.mkdir()
    with closing(Votes()) as engine:
        engine.open(directories.live)
        save(engine, {b"large": bytes(3 * 2**20)})
        yield EngineCheckpoints(engine, directories, space, reserves_room=False), space.turn


def test_copy_is_written_in_flushed_steps_while_no_other_is(checkpoints, monkeypatch):
    (mine, turn), steps = checkpoints, []
    pieces = mine.freeze()
    monkeypatch.setattr(os, "fsync", lambda file: steps.append(turn.locked()))

    mine.finish_copies()

    assert sum(map(len, pieces)) > 3 * 2**20
    assert (steps, turn.locked()) == ([True] * 4, False)


def test_copies_up_to_that_of_a_split_wait_for_no_other(checkpoints):
    mine, turn = checkpoints
    pieces, split = mine.freeze(), mine.copy_for_split()

    with turn:
        mine.finish_copies()

    assert sum(map(len, pieces)) > split.files["engine.db"].st_size > 3 * 2**20


def test_stopped_replica_gives_up_its_waiting_copy(checkpoints):
    mine, turn = checkpoints
    pieces, mine.is_stopping = mine.freeze(), lambda: True

    with turn:
        mine.finish_copies()

    with pytest.raises(StorageError, match="stopped while it waited for other copies"):
        next(pieces)


def test_sorts_use_memory_without_a_temporary_directory(tmp_path, monkeypatch):
    stores = []

    class Observed(Votes):
        def configure(self, db):
            stores.extend(db.own("pragma temp_store"))

    monkeypatch.setattr(tempfile, "gettempdir", Mock(side_effect=FileNotFoundError))
    with closing(Observed()) as engine:
        engine.open(tmp_path)

    assert stores == [(2,)]


@pytest.mark.long
def test_blocking_program_reads_only_the_rows_of_each_key(tmp_path, small_segments):
    engine = keyed_sql.declared("create table t (k text primary key, n int)", {"t": "k"})
    with sync.open(tmp_path, state_machine=engine, timeout=60) as db:
        added = db.call_batch(keyed_sql.WriteEach({"a": 1, "b": 2}, "insert into t values (?, ?) returning n"))
        raised = db.call_batch(
            keyed_sql.WriteEach({"a": 1, "b": 2}, "update t set n = ?2 + 1 where k = ?1 returning n")
        )
        found = db.query_batch(keyed_sql.ReadEach({"a": 2, "b": 3}, "select n from t where k = ? and n = ?"))
        assert (len(added), raised, found) == (1, [[[[2]]], [[[3]]]], [[[[2]]], [[[3]]]])

        for send, kind in (db.query, keyed_sql.Read), (db.call, keyed_sql.Write):
            with pytest.raises(CommandFailed, match="ForeignRead"):
                send(kind("a", "select sum(n) from t"))
