"""Habits of SQLite's users, as handlers of an engine with the tables of SCHEMA."""

import sqlite3
import uuid
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Any, NamedTuple

import aegis_replication as aegis
from tests.support.sqlite_clusters import command, query

SCHEMA = """
    create table t (v);
    create table u (id integer primary key, name unique, at default current_timestamp);
    create table parent (id integer primary key);
    create table child (parent references parent on delete cascade);
    create table harsh (name unique on conflict rollback);
    create virtual table docs using fts5(body);
    insert into u values (7, 'taken', 0), (8, 'also taken', 0); insert into harsh values ('taken');
    insert into parent values (1); insert into child values (1);
"""
ONE = "insert into t values (1)"
TAKEN = "insert into u (name) values ('taken')"

_CURSORS = []  # those that handlers forget, which the garbage collector must not close
_local_clock = count().__next__  # like time.time(), it gives each replica another value


class Harmless(NamedTuple):
    """A request after which the table t holds `values`."""

    request: Any
    values: tuple[Any, ...] = (1,)


class Refused(NamedTuple):
    """A request that fails with a message that contains `advice`."""

    request: Any
    advice: str
    error: type[Exception] = aegis.InvalidCommand


def put(engine, value=1):
    engine.db.execute("insert into t values (?)", [value])


def steps(*parts: str | Callable[[Any], object]):
    """Return a handler that runs statements, and functions of the engine."""

    def handle(engine):
        for part in parts:
            part(engine) if callable(part) else engine.db.execute(part).fetchall()

    return handle


def does(*parts):
    return command(steps(*parts))


def _block(engine):
    with engine.db:
        put(engine)


def _failed_block(engine):
    with suppress(sqlite3.IntegrityError), engine.db:
        put(engine, 2)
        engine.db.execute(TAKEN)


def _refuse(engine):
    raise aegis.CommandFailed("TooLate", "come back tomorrow")


def _ignoring(error, part):
    def handle(engine):
        with suppress(error):
            steps(part)(engine)

    return handle


def _compare_clocks(engine):
    engine.db.execute("insert into u (name) values ('time')")
    now = engine.now.isoformat(" ", "milliseconds")[:23]
    same = "at = ? and strftime('%Y-%m-%d %H:%M:%f', 'now') = ? and date() = current_date"
    engine.db.execute(f"insert into t select {same} from u where name = 'time'", (now[:19], now))


def _set_row_factory(engine):
    put(engine, type(engine.db.execute("select 1").fetchone()) is tuple)
    engine.db.row_factory = sqlite3.Row


def _count_on_self(engine):
    engine.count = getattr(engine, "count", 0) + 1


_FAILS_HALFWAY, _ROWS = does(ONE, _refuse), query("select * from t")

HARMLESS = {
    "with self.db:": Harmless(does(_block)),
    "an error caught outside `with self.db:`": Harmless(does(ONE, _failed_block)),
    "commit()": Harmless(does(ONE, lambda e: e.db.commit())),
    "cursor.connection.commit()": Harmless(does(lambda e: e.db.execute(ONE).connection.commit())),
    "close()": Harmless(does(ONE, lambda e: e.db.close())),
    "executescript": Harmless(
        does(lambda e: e.db.executescript(f"{ONE}; insert into t values ('a;b') -- c")), (1, "a;b")
    ),
    "a savepoint that isn't released": Harmless(does("savepoint a", ONE)),
    "pragma user_version": Harmless(
        does("pragma user_version = 5", "insert into t select * from pragma_user_version"), (5,)
    ),
    "pragma table_info": Harmless(
        does("insert into t select count(*) from pragma_table_info('t')", "pragma table_info(t)")
    ),
    "FTS5": Harmless(
        does(
            "insert into docs values ('green tea')",
            "insert into docs(docs) values ('optimize')",
            "insert into t select count(*) from docs where docs match 'tea'",
        )
    ),
    "ALTER TABLE": Harmless(
        does(
            "create table a (x)",
            "alter table a add y default 1 check (y > 0)",
            "alter table a rename to b",
            "alter table b rename x to z",
            "insert into b (z) values (0)",
            "insert into t select y from b",
            "drop table b",
        )
    ),
    "RETURNING that isn't read": Harmless(
        does(lambda e: _CURSORS.append(e.db.execute(f"{ONE}, (2) returning v"))), (1, 2)
    ),
    "current_timestamp as a default, and 'now'": Harmless(does(_compare_clocks)),
    "lastrowid after an ignored insert": Harmless(
        does(lambda e: put(e, e.db.execute("insert or ignore into u (name) values ('taken')").lastrowid)), (0,)
    ),
    "a caught refusal of another handler": Harmless(
        does(_ignoring(aegis.CommandFailed, lambda e: e.do(_FAILS_HALFWAY)), lambda e: put(e, len(e.ask(_ROWS)) + 1))
    ),
    "row_factory set in a handler": Harmless(does(_set_row_factory)),
    "a cursor forgotten by a query": Harmless(query(lambda e: _CURSORS.append(e.db.execute("select * from u"))), ()),
    "a query that returns its cursor": Harmless(query(lambda e: e.db.execute("select * from u")), ()),
}

REFUSED = {
    "rollback()": Refused(does(ONE, lambda e: e.db.rollback()), "raise CommandFailed"),
    "isolation_level = None": Refused(
        does(ONE, lambda e: setattr(e.db, "isolation_level", None)), "omit isolation_level"
    ),
    "BEGIN and COMMIT": Refused(does("begin immediate", ONE, "commit"), "omit BEGIN"),
    "COMMIT alone": Refused(does(ONE, "commit"), "omit COMMIT"),
    "ON CONFLICT ROLLBACK": Refused(does(ONE, "insert into harsh values ('taken')"), "replace ROLLBACK with ABORT"),
    "a caught ON CONFLICT ROLLBACK": Refused(
        does(_ignoring(Exception, "insert into harsh values ('taken')"), _ignoring(Exception, ONE)),
        "replace ROLLBACK with ABORT",
    ),
    "a deferred foreign key": Refused(
        does(ONE, "create table d (p references parent deferrable initially deferred)", "insert into d values (99)"),
        "omit INITIALLY DEFERRED",
    ),
    "pragma defer_foreign_keys": Refused(
        does(ONE, "pragma defer_foreign_keys = on", "insert into child values (99)"), "omit pragma defer_foreign_keys"
    ),
    "pragma synchronous": Refused(does(ONE, "pragma synchronous = off"), "omit pragma synchronous"),
    "pragma case_sensitive_like": Refused(
        does(ONE, "pragma case_sensitive_like = on"), "omit pragma case_sensitive_like"
    ),
    "ATTACH": Refused(does(ONE, "attach ':memory:' as other"), "use an ordinary table"),
    "a temporary table": Refused(does(ONE, "create temp table if not exists s (v)"), "use an ordinary table, or WITH"),
    "VACUUM": Refused(does(ONE, "vacuum"), "omit VACUUM"),
    "ANALYZE": Refused(does(ONE, "analyze"), "choose an index with INDEXED BY"),
    "rebuilding a parent table": Refused(
        does(
            "create table p2 (id integer primary key)",
            "insert into p2 select * from parent",
            "drop table parent",
            "alter table p2 rename to parent",
        ),
        "rows of child: rebuild or drop that first",
    ),
    "random()": Refused(does(ONE, "insert into t values (random())"), "compute the value in Python"),
    "a random default": Refused(
        does("create table r (a, id default (hex(randomblob(8))))", "insert into r (a) values (1)"),
        "compute the value in Python",
    ),
    "'localtime'": Refused(does(ONE, "select datetime('now', 'localtime')"), "use 'now', which is in UTC"),
    "an index on today's date": Refused(
        does(ONE, "create index recent on u (name) where at > date()"), "store their result in a column"
    ),
    "changes() before any write": Refused(does("insert into t select changes()"), "use the cursor's rowcount"),
    "a number that is too large": Refused(does(ONE, lambda e: put(e, 2**63)), "as text"),
    "a counter on self": Refused(does(ONE, _count_on_self), "use a table"),
    "create_function in a handler": Refused(
        does(ONE, lambda e: e.db.create_function("f", 0, int)), "call it in `configure`"
    ),
    "a write in a query": Refused(query(put), "use a command", aegis.CommandFailed),
    # These handlers are right, so the message gives the reason for the refusal instead of advice.
    "a violated constraint after a write": Refused(
        does(ONE, TAKEN), "UNIQUE constraint failed: u.name", aegis.CommandFailed
    ),
    "INSERT OR FAIL": Refused(
        does("insert or fail into u (name) values ('new'), ('taken')"),
        "UNIQUE constraint failed: u.name",
        aegis.CommandFailed,
    ),
    "a foreign key without its pragma": Refused(
        does(ONE, "insert into child values (99)"), "FOREIGN KEY constraint failed", aegis.CommandFailed
    ),
    "CommandFailed halfway": Refused(_FAILS_HALFWAY, "come back tomorrow", aegis.CommandFailed),
}

DIVERGING = {
    "uuid4()": does(lambda e: put(e, uuid.uuid4().hex)),
    "time.time()": does(lambda e: put(e, _local_clock())),
}
