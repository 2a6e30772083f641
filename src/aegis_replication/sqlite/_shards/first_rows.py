"""Finds the rows that `schema` inserts into sharded tables. Each of several first shards would have them all."""

import sqlite3
from collections.abc import Callable
from contextlib import suppress

from aegis_replication.sqlite._connection import GuardedConnection
from aegis_replication.sqlite._shards.declaration import Declaration
from aegis_replication.sqlite._shards.schema import Schema
from aegis_replication.sqlite._tables import quoted


def filled_tables(schema: str, configure: Callable[[sqlite3.Connection], None], declaration: Declaration) -> list[str]:
    """Return the sharded tables that have rows after `schema`. If that fails, opening the engine explains why."""
    db = GuardedConnection(":memory:", configure, lambda: None, 0)
    try:
        with suppress(sqlite3.Error):
            db.own("begin")
            db.executescript(schema)
            names = (table.name for table in Schema(db, declaration).sharded)
            return [name for name in names if db.own(f"select 1 from {quoted(name)} limit 1")]
        return []
    finally:
        db.disconnect()
