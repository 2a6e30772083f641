"""SQLite engines with dry runs, whose handlers raise for a number beyond 64 bits and for a missing row."""

import sqlite3
from contextlib import closing, contextmanager

from aegis_replication.storage_engine import (
    Command,
    DryRunFirst,
    Query,
    ShardKey,
    Splittable,
    TransactionalEngine,
    handles,
)
from tests.support.storage_engines import Controlled

TOO_LARGE = 2**63


class Put(Command[None], frozen=True, tag=1):
    rows: dict[ShardKey[str], int]


class Bump(Command[int], frozen=True, tag=2):
    name: ShardKey[str]


class Dump(Query[dict[str, int]], frozen=True, tag=3):
    pass


class Unguarded(Controlled, Splittable):
    """A plain engine that has `dry_run`, but not the base."""

    kind = "numbers"

    def open(self, directory):
        self.db = sqlite3.connect(directory / "db", isolation_level=None)
        self.db.executescript("""
            pragma journal_mode = memory; pragma synchronous = off;
            create table if not exists numbers (name primary key on conflict rollback, value);
            create table if not exists metadata (key primary key, value);
        """)

    def checkpoint(self, directory):
        with closing(sqlite3.connect(directory / "db")) as copy:
            self.db.backup(copy)

    def digest(self):
        return ascii(self.db.execute("select * from numbers order by name").fetchall()).encode()

    def close(self):
        self.db.close()

    def begin(self):
        self.db.execute("begin")

    def commit(self):
        self.db.execute("commit")

    @contextmanager
    def trial(self):
        self.db.execute("savepoint trial")
        yield
        self.db.execute("rollback to trial")
        self.db.execute("release trial")

    @contextmanager
    def dry_run(self):
        self.enter("dry_run")
        self.db.execute("begin")
        yield
        self.db.rollback()

    def prune(self, after):
        self.enter("prune")
        row = self.db.execute("select min(name) from numbers where name > ?", [after or ""]).fetchone()
        if row[0] and not self.replica.owns(row[0]):
            self.db.execute("delete from numbers where name = ?", row)
        return row[0]

    @handles(Put)
    def put(self, command):
        self.enter("put")
        self.db.executemany("insert into numbers values (?, ?)", command.rows.items())

    @handles(Bump)
    def bump(self, command):
        self.enter("bump")
        self.db.execute("update numbers set value = value + 1 where name = ?", [command.name])
        return self.db.execute("select value from numbers where name = ?", [command.name]).fetchone()[0]

    @handles(Dump)
    def dump(self, query):
        return dict(self.db.execute("select name, value from numbers order by name"))


class Numbers(Unguarded, DryRunFirst):
    """The plain engine with dry runs."""


class DurableNumbers(Numbers, TransactionalEngine):
    """The transactional engine with dry runs."""

    def save_metadata(self, changes):
        self.db.executemany("replace into metadata values (?, ?)", changes.items())

    def load_metadata(self):
        return dict(self.db.execute("select key, value from metadata where value is not null"))

    def flush(self):
        pass
