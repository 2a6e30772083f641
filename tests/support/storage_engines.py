"""Two small storage engines that count commands, and the controls that hold or break their methods."""

import json
import os
import sqlite3
import threading
from collections import Counter
from contextlib import closing

from aegis_replication.storage_engine import Command, Query, StorageEngine, TransactionalEngine, handles


class Add(Command[int], tag=1):
    padding: bytes = b""


class Count(Query[int], frozen=True, tag=2):
    pass


class Controls:
    """Holds or breaks a method, by its name or by (node, name), and counts its calls."""

    def __init__(self):
        self.held, self.broken, self.calls, self.released = set(), set(), Counter(), threading.Event()

    def enter(self, node, name):
        self.calls[name] += 1
        if self.held & {name, (node, name)}:
            assert self.released.wait(60)
        if self.broken & {name, (node, name)}:
            raise RuntimeError(f"{name} is broken")


class Controlled(StorageEngine):
    kind = "tally"

    def __init__(self, controls=None):
        self.controls = controls or Controls()

    def enter(self, name):
        self.controls.enter(self.replica.node, name)


class Tally(Controlled):
    """A plain engine without readers, whose state is in memory."""

    def open(self, directory):
        self.enter("open")
        path, self.thread = directory / "state", threading.get_ident()
        self.total = json.loads(path.read_text())["count"] if path.exists() else 0

    @handles(Add)
    def add(self, command):
        assert self.thread == threading.get_ident()
        self.enter("add")
        self.total += 1
        return self.total

    @handles(Count)
    def count(self, query):
        self.enter("query")
        return self.total

    def checkpoint(self, directory):
        self.enter("checkpoint")
        text = json.dumps({"count": self.total})
        return lambda: (self.enter("copy"), (directory / "state").write_text(text))

    def digest(self):
        return b"%d" % self.total

    def close(self):
        assert self.thread == threading.get_ident()
        self.enter("close")


class SqliteTally(Controlled, TransactionalEngine):
    """A transactional engine with readers. It can also open a checkpoint of Tally."""

    readers = 2

    def open(self, directory):
        self.enter("open")
        self.path, plain = directory / "tally.db", directory / "state"
        count = json.loads(plain.read_text())["count"] if plain.exists() else 0
        self.db = sqlite3.connect(self.path, isolation_level=None)
        self.db.executescript(f"""
            pragma synchronous = normal;
            pragma journal_mode = wal;
            create table if not exists tally as select {count} as count;
            create table if not exists metadata (key primary key, value);
        """)

    @handles(Add)
    def add(self, command):
        self.enter("add")
        self.db.execute("update tally set count = count + 1")
        return self.db.execute("select count from tally").fetchone()[0]

    @handles(Count)
    def count(self, query):
        self.enter("query")
        with closing(sqlite3.connect(self.path)) as reader:
            return reader.execute("select count from tally").fetchone()[0]

    def begin(self):
        self.db.execute("begin")

    def commit(self):
        self.db.execute("commit")
        self.enter("committed")

    def save_metadata(self, changes):
        self.db.executemany("replace into metadata values (?, ?)", changes.items())
        self.db.execute("delete from metadata where value is null")

    def load_metadata(self):
        return self.db.execute("select key, value from metadata").fetchall()

    def flush(self):
        self.enter("flush")
        with open(f"{self.path}-wal", "ab") as wal:
            os.fsync(wal)

    def checkpoint(self, directory):
        self.enter("checkpoint")
        image = self.db.serialize()
        return lambda: (self.enter("copy"), (directory / "tally.db").write_bytes(image))

    def digest(self):
        return b"%d" % self.db.execute("select count from tally").fetchone()

    def close(self):
        self.db.close()
        self.enter("close")
