"""Named counters on each base of storage engines, for counting_client.py. They must run unchanged on 0.5.0."""

import json
import sqlite3
from collections import Counter

from aegis_replication.storage_engine import Command, Query, StorageEngine, TransactionalEngine, handles


class Increment(Command[int], frozen=True, tag=1):
    name: str


class Count(Query[int], frozen=True, tag=2):
    name: str


class Plain(StorageEngine):
    """Counters in memory, which restart from a snapshot and the log."""

    kind = "plain-counters"

    def open(self, directory):
        file = directory / "counts.json"
        self.counts = Counter(json.loads(file.read_text()) if file.exists() else {})

    def checkpoint(self, directory):
        (directory / "counts.json").write_text(json.dumps(self.counts))

    def digest(self):
        return json.dumps(self.counts, sort_keys=True).encode()

    def close(self):
        pass

    @handles(Increment)
    def increment(self, command):
        self.counts[command.name] += 1
        return self.counts[command.name]

    @handles(Count)
    def count(self, query):
        return self.counts[query.name]


class Transactional(TransactionalEngine):
    """Counters in SQLite, which restart from their own file and the node's metadata in it."""

    kind = "transactional-counters"

    def open(self, directory):
        self.db = sqlite3.connect(directory / "counts.db", isolation_level=None)
        self.db.executescript("""
            pragma journal_mode = wal;
            pragma synchronous = normal;
            create table if not exists counts (name primary key, count);
            create table if not exists metadata (key primary key, value);
        """)

    def checkpoint(self, directory):
        (directory / "counts.db").write_bytes(self.db.serialize())

    def digest(self):
        return ascii(self.db.execute("select * from counts order by name").fetchall()).encode()

    def close(self):
        self.db.close()

    def begin(self):
        self.db.execute("begin")

    def commit(self):
        self.db.execute("commit")

    def flush(self):
        self.db.execute("pragma wal_checkpoint(full)")

    def save_metadata(self, changes):
        self.db.executemany("replace into metadata values (?, ?)", changes.items())
        self.db.execute("delete from metadata where value is null")

    def load_metadata(self):
        return self.db.execute("select key, value from metadata").fetchall()

    @handles(Increment)
    def increment(self, command):
        count = self.count(Count(command.name)) + 1
        self.db.execute("replace into counts values (?, ?)", (command.name, count))
        return count

    @handles(Count)
    def count(self, query):
        row = self.db.execute("select count from counts where name = ?", (query.name,)).fetchone()
        return row[0] if row else 0
