"""Named counters on `SQLiteEngine`, for counting_client.py. They must run unchanged on 0.11.0.

Each command also has skipped rows, a refused one and a trigger, so that both releases must agree on their checksums.
"""

import sqlite3
from contextlib import suppress

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import ShardKey


class Tables(SQLiteEngine):
    kind = "table-counters"
    schema = """
        create table counts (name text primary key, count int);
        create table marks (name text references counts, mark int check (mark < 5), unique (name, mark));
        create trigger marking after update on counts begin
            insert or ignore into marks select new.name, new.count where new.count < 3;
        end;
    """
    shard_by = {"counts": "name", "marks": "name"}  # noqa: RUF012

    @aegis.command
    def increment(self, name: ShardKey[str]) -> int:
        add = "insert into counts values (?, 1) on conflict do update set count = count + 1 returning count"
        [(count,)] = self.db.execute(add, [name])
        self.db.execute("insert or ignore into marks values (?, ?)", [name, count % 7])
        self.db.execute("update or ignore marks set mark = mark - 1 where name = ? and mark > 0", [name])
        with suppress(sqlite3.IntegrityError):
            self.db.execute("insert into marks values (?, 9)", [name])
        return count

    @aegis.query
    def count(self, name: ShardKey[str]) -> int:
        return self.db.execute("select count from counts where name = ?", [name]).fetchone()[0]
