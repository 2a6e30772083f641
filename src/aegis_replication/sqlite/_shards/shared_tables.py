"""The checksum by which all shards agree on what a command has done to the shared tables.

Such a command runs in one transaction over all shards. Each sends its checksum with its vote, and the shard that
decides refuses to commit unless they all equal its own.
"""

import sqlite3
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
from xxhash import xxh3_128, xxh3_128_intdigest

from aegis_replication._base.timed_thread import record_progress
from aegis_replication.sqlite._connection import MARK, GuardedConnection
from aegis_replication.sqlite._shards.schema import Schema, Table
from aegis_replication.sqlite._tables import quoted, stored_columns

_SMALL_ROWS: Final = 1000  # up to which a table is hashed whole, so that one command can repair unequal ones
_FETCHED_ROWS: Final = 16  # at once. Any of them may be large

_encode = msgspec.msgpack.Encoder().encode


def redefined_tables(before: Schema, after: Schema, new: Collection[str]) -> set[str]:
    """Return the shared tables that a migration has made, changed or dropped. It has made the `new` tables."""
    old, now = ({name: each.sql for name, each in side.tables.items() if each.is_shared} for side in (before, after))
    return {name for name in old | now if name in new or old.get(name) != now.get(name)}


def checksum(db: GuardedConnection, schema: Schema, written: Mapping[str, int | None]) -> bytes:
    """Return the checksum of some shared tables. A large one counts by the hash of its changes, if that is given."""
    digest = xxh3_128()
    for name, changes in sorted(written.items()):
        if (table := schema.tables.get(name)) is None:
            digest.update(_encode(name))
        elif changes is not None and db.own(f"select 1 from {quoted(table.name)} limit 1 offset {_SMALL_ROWS}"):
            digest.update(_encode((name, changes)))
        else:
            digest.update(_encode((name, [*table.columns], _hash_rows(db, table))))
    return digest.digest()


def _hash_rows(db: GuardedConnection, table: Table) -> bytes:
    """Return a hash of all rows of a table, in any order. Hidden row ids don't count."""
    values = ", ".join(
        f"iif(typeof({name}) = 'text', cast('t' || {name} as blob), {name})" for name in stored_columns(db, table.name)
    )
    cursor, total = sqlite3.Cursor(db).execute(f"{MARK}select {values} from {quoted(table.name)}"), 0
    while rows := cursor.fetchmany(_FETCHED_ROWS):
        record_progress()
        total += sum(xxh3_128_intdigest(_encode(row)) for row in rows)
    return (total % 2**128).to_bytes(16)
