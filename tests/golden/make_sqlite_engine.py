"""Makes the golden directory of SQLiteEngine: a changed table, entries behind a snapshot, and a backup.

python -m tests.golden.make_sqlite_engine tests/golden/sqlite-engine-1.tar.xz
"""

import asyncio
import sys
import tarfile
import tempfile
from pathlib import Path

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, handles
from tests.golden.make_nodes import without_owner

COUNT = 25


class Add(Command[int], frozen=True, tag=1):
    pass


class Alter(Command[None], frozen=True, tag=2):
    pass


class Digest(Query[bytes], frozen=True, tag=3):
    pass


class Samples(SQLiteEngine):
    kind = "samples"
    schema = """
        create table kinds (name text primary key, value) without rowid;
        insert into kinds values ('null', null), ('real', 0.1), ('text', 'é'), ('blob', x'00ff');
        create table samples (id integer primary key autoincrement, kind references kinds default 'real', unused);
        create index by_kind on samples (kind);
    """

    @handles(Add)
    def add(self, command):
        return self.db.execute("insert into samples default values").lastrowid

    @handles(Alter)
    def alter(self, command):
        self.db.executescript("""
            alter table kinds rename to types;
            alter table samples rename column kind to type;
            alter table samples drop column unused;
            alter table samples add column weight real default 1.5;
        """)

    @handles(Digest)
    def read_digest(self, query):
        return self.digest()[0]


async def fill(root: Path) -> None:
    async with aegis.open(root / "data", state_machine=Samples, host="golden", snapshot_threshold=20) as db:
        for command in *[Add()] * (COUNT - 1), Alter(), Add():
            await db.call(command)
            await asyncio.sleep(0.05)  # snapshots are written between turns
        await db.backup(root / "data.backup")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, tarfile.open(sys.argv[1], "x:xz") as archive:
        asyncio.run(fill(Path(made)))
        archive.add(made, ".", filter=without_owner)
