"""SQLiteEngine supplies the methods of an engine's contract. These tests use the engines' real threads, or no node."""

import os
import sqlite3
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import groupby
from unittest.mock import Mock

import pytest

from aegis_replication import sync
from aegis_replication.testing import check_machine
from tests.support.sqlite_votes import Count, Ranking, SplittableVotes, Vote, Votes


def test_engine_with_a_schema_handlers_and_its_own_splits_passes_the_check():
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


def test_copies_of_several_shards_run_one_at_a_time_in_flushed_steps(tmp_path, monkeypatch):
    engines, copies, flushed = [Votes(), Votes()], [], []
    for number, engine in enumerate(engines):
        for name in "live", "copy":
            (tmp_path / f"{name}{number}").mkdir()
        engine.open(tmp_path / f"live{number}")
        save(engine, {b"large": bytes(3 * 2**20)})
        copies.append(engine.checkpoint(tmp_path / f"copy{number}"))
    monkeypatch.setattr(os, "fsync", lambda file: flushed.append(file.name))

    with ThreadPoolExecutor(2) as threads:
        for each in [*map(threads.submit, copies)]:
            each.result()
    for engine in engines:
        engine.close()

    assert [len([*steps]) for _, steps in groupby(flushed)] == [4, 4]


def test_sorts_use_memory_without_a_temporary_directory(tmp_path, monkeypatch):
    stores = []

    class Observed(Votes):
        def configure(self, db):
            stores.extend(db.own("pragma temp_store"))

    monkeypatch.setattr(tempfile, "gettempdir", Mock(side_effect=FileNotFoundError))
    with closing(Observed()) as engine:
        engine.open(tmp_path)

    assert stores == [(2,)]
