"""The measuring process of embedded.py: each load, for an embedded node and for SQLite.

The argument is a request in JSON, and the output is the seconds per call of each row. The loads use only the public API
of aegis_replication, so that they also run with older checkouts.
"""

import asyncio
import json
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from itertools import cycle, islice
from pathlib import Path
from typing import Any, NamedTuple

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.sync import open as open_blocking

VALUE = bytes(range(256))
KEYS = [b"key-%08d" % number for number in range(1000)]
CALLS_PER_STEP = 20  # between two readings of the clock
WARM_UP_SHARE = 0.2  # of the measured time
SELECT, REPLACE = "SELECT value FROM items WHERE key = ?", "REPLACE INTO items VALUES (?, ?)"


class Shelf(aegis.StateMachine):
    """A replicated class that holds the same items as the other loads."""

    items: dict[bytes, bytes]

    def __init__(self) -> None:
        self.items = {}

    @aegis.command
    def fill(self, keys: list[bytes], value: bytes) -> None:
        """Store `value` under each key."""
        self.items.update(dict.fromkeys(keys, value))

    @aegis.query
    def lookup(self, key: bytes) -> bytes:
        """Return the value of a key."""
        return self.items[key]


class Stopwatch:
    """Yields keys for a warm-up and then for `seconds`. Afterwards, `per_call` is the time that each key took."""

    def __init__(self, seconds: float) -> None:
        self.seconds, self.per_call = seconds, 0.0

    def __iter__(self) -> Iterator[bytes]:
        keys = cycle(KEYS)
        for seconds in (WARM_UP_SHARE * self.seconds, self.seconds):
            calls, began = 0, time.perf_counter()
            while (elapsed := time.perf_counter() - began) < seconds or not calls:
                yield from islice(keys, CALLS_PER_STEP)
                calls += CALLS_PER_STEP
            self.per_call = elapsed / calls


def timed(call: Callable[[bytes], object], seconds: float, expected: bytes | None = None) -> float:
    """Return the seconds per call. Each call must return `expected`, if that is given."""
    for key in (stopwatch := Stopwatch(seconds)):
        if call(key) != expected and expected:
            raise ValueError("a read returned the wrong value")
    return stopwatch.per_call


def fill(db: sync.Database | aegis.Database) -> Any:
    """Store all keys. The result must be awaited if the database is asynchronous."""
    batch = db.batch()
    for key in KEYS:
        batch.put(key, VALUE)
    return batch.commit()


def aegis_open(directory: Path, _: float) -> float:
    """Open a new directory, and write one key."""
    began = time.perf_counter()
    with open_blocking(directory) as db:
        db.put(KEYS[0], VALUE)
        return time.perf_counter() - began


def aegis_get(directory: Path, seconds: float) -> float:
    """Read with the blocking API."""
    with open_blocking(directory) as db:
        fill(db)
        return timed(lambda key: db.get(key).value, seconds, VALUE)


def aegis_get_asyncio(directory: Path, seconds: float) -> float:
    """Read from a task on the node's event loop."""

    async def read() -> float:
        async with aegis.open(directory) as db:
            await fill(db)
            for key in (stopwatch := Stopwatch(seconds)):
                if (await db.get(key)).value != VALUE:
                    raise ValueError("a read returned the wrong value")
            return stopwatch.per_call

    return asyncio.run(read())


def aegis_get_follower(directory: Path, seconds: float) -> float:
    """Read at level `one` on a follower. All three nodes are in this process, and talk over TCP."""
    from aegis_replication._tools.harness.processes import free_ports  # here, so that `open` gains nothing from it

    addresses = (f"127.0.0.1:{port}" for port in free_ports(6))
    peers = {name: next(addresses) for name in ("n1", "n2", "n3")}
    with ExitStack() as stack:
        nodes = [
            stack.enter_context(open_blocking(directory / name, node_id=name, peers=peers, listen=next(addresses)))
            for name in peers
        ]
        fill(nodes[0])
        db = next(each for each in nodes if not each.node.is_leader)
        while not all(db.get_many(KEYS, consistency="one")):
            time.sleep(0.01)
        return timed(lambda key: db.get(key, consistency="one").value, seconds, VALUE)


def aegis_query(directory: Path, seconds: float) -> float:
    """Call a query of a replicated class."""
    with open_blocking(directory, machines=[Shelf]) as db:
        shelf = db.machine(Shelf)
        shelf.fill(KEYS, VALUE)
        return timed(lambda key: shelf.lookup(key), seconds, VALUE)


def aegis_query_asyncio(directory: Path, seconds: float) -> float:
    """Call a query of a replicated class from a task on the node's event loop."""

    async def query() -> float:
        async with aegis.open(directory, machines=[Shelf]) as db:
            shelf = db.machine(Shelf)
            await shelf.fill(KEYS, VALUE)
            for key in (stopwatch := Stopwatch(seconds)):
                if await shelf.lookup(key) != VALUE:
                    raise ValueError("a query returned the wrong value")
            return stopwatch.per_call

    return asyncio.run(query())


def aegis_put(directory: Path, seconds: float) -> float:
    """Replace values."""
    with open_blocking(directory) as db:
        fill(db)
        return timed(lambda key: db.put(key, VALUE), seconds)


def aegis_transaction(directory: Path, seconds: float) -> float:
    """Read a value and write it back reversed, in one transaction."""
    with open_blocking(directory) as db:
        fill(db)
        return timed(lambda key: db.transact(lambda tx: tx.put(key, tx.get(key).value[::-1])), seconds)


def open_sqlite(directory: Path, keys: list[bytes]) -> closing[sqlite3.Connection]:
    """Create a database that flushes each commit, and store `keys` in it."""
    db = sqlite3.connect(directory / "items.db", isolation_level=None)
    db.executescript("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL; BEGIN")
    db.execute("CREATE TABLE items (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
    db.executemany(REPLACE, [(key, VALUE) for key in keys])
    db.execute("COMMIT")
    return closing(db)


def grow_wal(db: sqlite3.Connection) -> None:
    """Bring SQLite to its steady state, in which commits overwrite the WAL file. That is faster than appending."""
    db.executescript("CREATE TABLE filler AS SELECT zeroblob(5000000); DROP TABLE filler; PRAGMA wal_checkpoint")


def sqlite_open(directory: Path, _: float) -> float:
    """Create a database, and write one row."""
    began = time.perf_counter()
    with open_sqlite(directory, KEYS[:1]):
        return time.perf_counter() - began


def sqlite_get(directory: Path, seconds: float) -> float:
    """Select by primary key."""
    with open_sqlite(directory, KEYS) as db:
        return timed(lambda key: db.execute(SELECT, (key,)).fetchone()[0], seconds, VALUE)


def sqlite_put(directory: Path, seconds: float) -> float:
    """Replace values. They differ each time, because SQLite skips the flush of a page that is unchanged."""
    values = cycle(VALUE[shift:] + VALUE[:shift] for shift in range(1, 8))
    with open_sqlite(directory, KEYS) as db:
        grow_wal(db)
        return timed(lambda key: db.execute(REPLACE, (key, next(values))), seconds)


def sqlite_transaction(directory: Path, seconds: float) -> float:
    """Read a value and write it back reversed, in one transaction."""

    def reverse(key: bytes) -> None:
        db.execute("BEGIN IMMEDIATE")
        db.execute(REPLACE, (key, db.execute(SELECT, (key,)).fetchone()[0][::-1]))
        db.execute("COMMIT")

    with open_sqlite(directory, KEYS) as db:
        grow_wal(db)
        return timed(reverse, seconds)


class Row(NamedTuple):
    """A load, and the functions that run it in a directory for some seconds and return the seconds per call."""

    label: str
    aegis: Callable[[Path, float], float]
    sqlite: Callable[[Path, float], float]


ROWS = {  # `open` is first, so that it pays for all that a process does only once
    "open": Row("open and the first write, after the import", aegis_open, sqlite_open),
    "get": Row("get, blocking", aegis_get, sqlite_get),
    "get-asyncio": Row("get, asyncio", aegis_get_asyncio, sqlite_get),
    "get-follower": Row("get at level `one` on a follower of three nodes, blocking", aegis_get_follower, sqlite_get),
    "query": Row("query of a replicated class, blocking", aegis_query, sqlite_get),
    "query-asyncio": Row("query of a replicated class, asyncio", aegis_query_asyncio, sqlite_get),
    "put": Row("put, blocking", aegis_put, sqlite_put),
    "transaction": Row("transaction (a read, then a write), blocking", aegis_transaction, sqlite_transaction),
}


def measure(*, is_sqlite: bool, rows: list[str], seconds: float, data: str | None) -> Iterator[tuple[str, float]]:
    """Yield the name of each of `rows`, and its seconds per call."""
    for name, row in ROWS.items():
        if name in rows:
            with tempfile.TemporaryDirectory(prefix="embedded-", dir=data) as directory:
                yield name, (row.sqlite if is_sqlite else row.aegis)(Path(directory), seconds)


if __name__ == "__main__":
    print(json.dumps(dict(measure(**json.loads(sys.argv[1])))))
