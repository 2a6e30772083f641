"""Saves the rows that a pruning deletes by a declaration which the shard has never stored.

A split of the previous release has begun to prune by the program's own `prune`. If `shard_by` names another column,
both halves delete some of the same rows. Neither can notice that, because each sees only its own.
"""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from xxhash import xxh3_128_digest

from aegis_replication._base.sqlite_files import PRUNED_NAME
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.sqlite._connection import GuardedConnection
from aegis_replication.sqlite._shards.walk import Walk, as_value
from aegis_replication.sqlite._tables import quoted, stored_columns


def pruned_path(replica: ReplicaInfo) -> Path:
    """Return the file for a replica's rows. It outlasts the replica."""
    return replica.directory.parent / PRUNED_NAME / f"shard-{replica.shard}.db"


def save_rows(path: Path, db: GuardedConnection, walk: Walk, where: str, values: list[Any]) -> None:
    """Durably add the rows that meet a condition to the table of the same name in `path`, unless it has them."""
    names, table = stored_columns(db, walk.table.name), quoted(walk.table.name)
    columns = ", ".join(as_value(f"new.{name}") for name in (*names, *walk.names))
    if not (rows := db.own(f"select {columns} from {walk.source} where {where}", *values)):
        return
    path.parent.mkdir(exist_ok=True)
    with closing(sqlite3.connect(path)) as target, target:
        target.execute("pragma fullfsync = on")
        target.execute(f"create table if not exists {table} ({', '.join(names)}, aegis_hash unique)")
        known = {quoted(name) for (name,) in target.execute("select name from pragma_table_info(?)", [walk.table.name])}
        for name in (each for each in names if each not in known):  # after a migration
            target.execute(f"alter table {table} add column {name}")
        places = "".join(f"iif(?{at}, cast(?{at + 1} as text), ?{at + 1}), " for at in range(1, 2 * len(names), 2))
        target.executemany(
            f"insert or ignore into {table} ({', '.join(names)}, aegis_hash) values ({places}?)",
            ((*row[: 2 * len(names)], xxh3_128_digest(repr((*row,)).encode())) for row in rows),
        )
