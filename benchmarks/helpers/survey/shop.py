"""The survey's engine in plain SQL. Its statements are functions of a connection, which the baselines call too."""

import sqlite3
from collections.abc import Iterable
from zlib import crc32

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, ShardKey, handles
from helpers.survey.inputs import Item

WIDE_COLUMNS = 200
SCHEMA = f"""
    create table counters (name text primary key, count int);
    create table items (id integer primary key autoincrement, shop text, name text, price real, note text);
    create index by_shop on items (shop);
    create table pairs (key text primary key, value text);
    create table files (name text primary key, body blob);
    create table wide (shop text, {", ".join(f"c{number}" for number in range(WIDE_COLUMNS))});
"""
TABLES = {"counters": "name", "items": "shop", "pairs": "key", "files": "name", "wide": "shop"}


def add(db: sqlite3.Connection, name: str) -> int:
    """Run the README's upsert."""
    upsert = "insert into counters values (?, 1) on conflict do update set count = count + 1 returning count"
    return db.execute(upsert, [name]).fetchone()[0]


def insert(db: sqlite3.Connection, shop: str, items: Iterable[Item], how: str = "list") -> None:
    """Insert items in one of the ways in which programs do."""
    into = "insert into items (shop, name, price, note) values"
    if how == "list":
        db.executemany(f"{into} (?, ?, ?, ?)", [(shop, *item) for item in items])
    elif how == "generator":
        db.executemany(f"{into} (?, ?, ?, ?)", ((shop, *item) for item in items))
    elif how == "dicts":
        dicts = [{"shop": shop, "name": name, "price": price, "note": note} for name, price, note in items]
        db.executemany(f"{into} (:shop, :name, :price, :note)", dicts)
    else:
        for item in items:
            db.execute(f"{into} (?, ?, ?, ?)", (shop, *item))


def select(db: sqlite3.Connection, shop: str) -> sqlite3.Cursor:
    """Select the items of a shop."""
    return db.execute("select name, price, note from items where shop = ? order by id", [shop])


def date_notes(db: sqlite3.Connection, shop: str) -> int:
    """Call a date function for each item of a shop, and return their number."""
    update = "update items set note = datetime('2027-01-01', price || ' hours'), price = price + 1 where shop = ?"
    return db.execute(update, [shop]).rowcount


def load(db: sqlite3.Connection, pairs: dict[str, str]) -> None:
    """Insert rows that each have their own key."""
    db.executemany("insert into pairs values (?, ?)", pairs.items())


def insert_wide(db: sqlite3.Connection, shop: str, rows: list[list[int]]) -> None:
    """Insert rows of many columns."""
    db.executemany(f"insert into wide values (?{', ?' * WIDE_COLUMNS})", [(shop, *row) for row in rows])


def store(db: sqlite3.Connection, name: str, body: bytes) -> None:
    """Store a blob."""
    db.execute("insert into files values (?, ?)", [name, body])


def fetch(db: sqlite3.Connection, name: str) -> bytes:
    """Return a blob."""
    return db.execute("select body from files where name = ?", [name]).fetchone()[0]


def checksum(db: sqlite3.Connection, table: str) -> int:
    """Return a sum of the hashes of a table's rows, so their order and their division among shards don't matter."""
    return sum(crc32(repr(row).encode()) for row in db.execute(f"select * from {table}"))


def clear(db: sqlite3.Connection, table: str) -> None:
    """Delete all rows of a table."""
    db.execute(f"delete from {table}")


class Add(Command[int], frozen=True, tag=1):
    """The request class that does as `Shop.add`."""

    name: ShardKey[str]


class Shop(SQLiteEngine):
    """An engine with `shard_by`, as in the README. Most methods run the function of their name."""

    kind = "shop"
    schema = SCHEMA
    shard_by = TABLES

    @handles(Add)
    def _add(self, command: Add) -> int:
        return add(self.db, command.name)

    @aegis.command
    def add(self, name: ShardKey[str]) -> int:
        return add(self.db, name)

    @aegis.command
    def add_twice(self, name: ShardKey[str]) -> None:
        """Violate a constraint."""
        self.db.execute("insert into counters values (?, 1), (?, 1)", [name, name])

    @aegis.query
    def count(self, name: ShardKey[str]) -> int:
        return self.db.execute("select coalesce(sum(count), 0) from counters where name = ?", [name]).fetchone()[0]

    @aegis.command
    def insert(self, shop: ShardKey[str], items: list[Item], how: str = "list") -> None:
        insert(self.db, shop, items, how)

    @aegis.query
    def select_all(self, shop: ShardKey[str]) -> list[Item]:
        return select(self.db, shop).fetchall()

    @aegis.query
    def select_each(self, shop: ShardKey[str]) -> list[Item]:
        return [*select(self.db, shop)]

    @aegis.command
    def date_notes(self, shop: ShardKey[str]) -> int:
        return date_notes(self.db, shop)

    @aegis.command
    def load(self, pairs: dict[ShardKey[str], str]) -> None:
        load(self.db, pairs)

    @aegis.command
    def insert_wide(self, shop: ShardKey[str], rows: list[list[int]]) -> None:
        insert_wide(self.db, shop, rows)

    @aegis.command
    def store(self, name: ShardKey[str], body: bytes) -> None:
        store(self.db, name, body)

    @aegis.query
    def fetch(self, name: ShardKey[str]) -> bytes:
        return fetch(self.db, name)

    @aegis.query
    def checksum(self, table: str) -> int:
        return checksum(self.db, table)

    @aegis.command
    def clear(self, table: str) -> None:
        clear(self.db, table)


class DivergingShop(Shop):
    """The shop, with a function that differs on one node, as a function of another version of SQLite may."""

    def configure(self, db: sqlite3.Connection) -> None:
        db.create_function("runs_on", 1, lambda node: node == self.replica.node, deterministic=True)

    @aegis.command
    def diverge(self, name: ShardKey[str], node: str) -> None:
        """Write a row that the follower `node` can't reproduce."""
        self.db.execute("insert into counters values (?, runs_on(?))", [name, node])
