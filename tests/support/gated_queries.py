"""An engine whose query notes each of its runs in a directory, and lasts until a test lets it end."""

import time
from pathlib import Path
from uuid import uuid4

from aegis_replication import CommandFailed, NotYet, command, query
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import ShardKey


class Gated(SQLiteEngine):
    kind = "gated"
    schema = "create table t (key text)"
    readers = 4

    @command
    def add(self, key: ShardKey[str]) -> None:
        self.db.execute("insert into t values (?)", [key])

    @query
    def node(self, key: ShardKey[str]) -> str:
        return self.replica.node

    @query
    def refuse(self, key: ShardKey[str]) -> None:
        raise CommandFailed("Refused", key)

    @query
    def wait_for_row(self, key: ShardKey[str]) -> str:
        if not self.db.execute("select 1 from t where key = ?", [key]).fetchall():
            raise NotYet(key)
        return key

    @query
    def slow(self, key: ShardKey[str], directory: str) -> str:
        """Return this node's name once the file `directory/NAME` is gone."""
        Path(directory, f"{uuid4()}.run").touch()
        while Path(directory, self.replica.node).exists():
            time.sleep(0.005)
        return self.replica.node


class ShardedGated(Gated):
    shard_by = {"t": "key"}  # noqa: RUF012
