"""A commit survives a crash, although its transaction has undone more changes than SQLite's cache holds."""

import shutil
import sqlite3
from contextlib import closing, suppress
from functools import partial

import pytest

from aegis_replication._server.engines.declarations import bound_handlers
from aegis_replication._server.engines.handlers import EPOCH
from tests.support.sqlite_clusters import Do, command, scripted, tables_in

SCHEMA = """create table marks (n); create table t (v check (v != 'bad'), k);
    create index by_k on t (k) where k != '';
    insert into t with recursive c (i) as (select 1 union all select i + 1 from c where i < 600)
    select printf('%300d', i), iif(i < 200, '', printf('%600d', i * 7919 % 600)) from c"""


def change(engine):
    for start in 0, 200:
        engine.db.execute("update t set v = v || 'x' where rowid > ?", [start])


def undo_block(engine):
    with suppress(KeyError), engine.db:
        change(engine)
        raise KeyError


def undo_savepoint(engine):
    engine.db.execute("savepoint own")
    change(engine)
    engine.db.execute("rollback to own")


def fail_statement(engine):
    with suppress(sqlite3.IntegrityError):
        engine.db.execute("update t set k = replace(k, '1', '2'), v = iif(rowid = 600, 'bad', v || 'x')")


def replay(work, engine, handler):
    with engine.dry_run():
        changes = engine._aegis_writer.record(partial(handler, command(work)))[1]
    engine.begin()
    engine._aegis_writer.replay(changes)


def write_then_undo(engine, handler):
    replay("insert into marks select zeroblob(200) from t", engine, handler)
    with engine.trial():
        engine._aegis_writer.record(partial(handler, command(change)))


def run_unrecorded(engine, handler):
    engine.begin()
    handler(command(undo_block))


def run_trial(engine, handler):
    engine.begin()
    with engine.trial():
        engine._aegis_writer.record(partial(handler, command(change)))


@pytest.mark.parametrize(
    "undo",
    [
        run_trial,
        write_then_undo,
        run_unrecorded,
        *(
            pytest.param(partial(replay, each), id=each.__name__)
            for each in (undo_block, undo_savepoint, fail_statement)
        ),
    ],
)
@pytest.mark.parametrize("cache_pages", [10, 30])
def test_commit_after_a_large_rollback_survives_a_crash(tmp_path, undo, cache_pages):
    kind = scripted(schema=SCHEMA, configure=lambda _, db: db.execute(f"pragma cache_size = {cache_pages}"))
    kind._aegis_keeps_dry_runs, kind.now = True, EPOCH  # as on a node
    (directory := tmp_path / "engine").mkdir()
    with closing(engine := kind()):
        handler = bound_handlers(engine)[Do]
        engine.open(directory)

        undo(engine, handler)
        engine._aegis_writer.record(partial(handler, command("insert into marks values (1)")))
        engine.commit()
        engine.flush()

        crashed = shutil.copytree(directory, tmp_path / "crashed", ignore=shutil.ignore_patterns("*-shm"))
        assert engine.load_metadata() == {}
    assert tables_in(crashed / "engine.db")["marks"][-1:] == [(1,)]
