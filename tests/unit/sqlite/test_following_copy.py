"""The early copy of a split follows SQLite's write-ahead log, and ends equal to the database."""

import errno
import sqlite3
from contextlib import closing
from random import Random
from unittest.mock import Mock

import pytest

from aegis_replication.sqlite._shards import following_copy
from aegis_replication.sqlite._shards.following_copy import FollowingCopy
from aegis_replication.sqlite._wal_guard import HAS_WAL_BUG

PAGE_BYTES = 512
FILL = """insert into t with recursive c (i) as (select 1 union all select i + 1 from c where i < ?)
    select randomblob(8), randomblob(200) from c"""


@pytest.fixture
def database(tmp_path, monkeypatch):
    """Yield a connection whose log is reused often, and a function that begins a copy with small pieces."""
    monkeypatch.setattr(following_copy, "_PIECE_BYTES", 2 * PAGE_BYTES)
    monkeypatch.setattr(following_copy, "_BACKLOG_BYTES_MAX", 40 * PAGE_BYTES)
    monkeypatch.setattr(following_copy.os, "fsync", lambda file: None)
    path = tmp_path / "source"
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(f"""
            pragma page_size = {PAGE_BYTES}; pragma auto_vacuum = full; pragma journal_mode = wal;
            pragma synchronous = off; pragma wal_autocheckpoint = 30; pragma cache_size = 10;
            create table t (k primary key, v)""")
        db.execute(FILL, [300])
        with path.open("rb", buffering=0) as file:
            yield (
                db,
                lambda: FollowingCopy(file, tmp_path / "copy", PAGE_BYTES, *db.execute("pragma page_count").fetchone()),
            )


def change(db, random):
    """Run a transaction that grows, shrinks or changes the database. Return False if it was undone after it spilled."""
    db.execute("begin")
    statement = random.choice((FILL, "delete from t where rowid % 90 < ?", "update t set v = k where rowid % 90 = ?"))
    db.execute(statement, [random.randint(1, 80)])
    db.execute(end := random.choice(("commit", "commit", "rollback")))
    return end == "commit"


@pytest.mark.parametrize("seed", range(12))
def test_copy_equals_the_database_although_its_log_is_reused_and_emptied(database, tmp_path, seed):
    (db, begin), random = database, Random(seed)
    copy = begin()

    while not copy.is_complete or random.random() < 0.8:
        before = db.total_changes
        if change(db, random) and db.total_changes > before:
            assert copy.note_commits()
        if random.random() < 0.2:
            db.execute("pragma wal_checkpoint(truncate)")
        if random.random() < 0.5:
            copy.advance()
    copy.finish()

    db.execute("pragma wal_checkpoint(truncate)")
    assert (tmp_path / "copy").read_bytes() == (tmp_path / "source").read_bytes()


@pytest.mark.skipif(not HAS_WAL_BUG, reason="this SQLite writes all checksums")
def test_copy_fails_instead_of_missing_a_commit_without_checksums(database):
    db, begin = database
    copy = begin()

    db.executescript("""begin; savepoint a; update t set v = randomblob(200);
        update t set v = randomblob(200) where rowid > 100; rollback to a; insert into t values (1, 1); commit""")

    assert not copy.note_commits()


def test_writer_keeps_the_backlog_small_while_the_copier_is_busy(database):
    db, begin = database
    copy = begin()

    db.execute(FILL, [1000])
    copy.note_commits()

    assert len(copy._backlog) <= 40


def test_full_disk_in_the_writer_fails_only_the_copy(database, monkeypatch):
    db, begin = database
    copy = begin()
    monkeypatch.setattr(following_copy, "_write_at", Mock(side_effect=OSError(errno.ENOSPC, "no space")))

    db.execute(FILL, [1000])

    assert not copy.note_commits()
    for step in copy.advance, copy.finish:
        with pytest.raises(OSError, match="no space"):
            step()


def test_finished_copy_ignores_later_commits(database, tmp_path):
    db, begin = database
    copy = begin()
    while not copy.is_complete:
        copy.advance()
    copy.finish()
    finished = (tmp_path / "copy").read_bytes()

    db.execute(FILL, [1000])

    assert not copy.note_commits()
    assert (tmp_path / "copy").read_bytes() == finished
