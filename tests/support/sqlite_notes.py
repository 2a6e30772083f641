"""An engine on SQLiteEngine whose rows show each lost or repeated command."""

from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles


class Write(Command[None], frozen=True, tag=1):
    name: ShardKey[str]
    size: int = 0

    adds_data = True


class Erase(Command[None], frozen=True, tag=2):
    name: ShardKey[str]


class Names(Query[list[str]], frozen=True, tag=3):
    pass


class Notes(SQLiteEngine):
    kind = "notes"
    schema = "create table notes (name text, body blob); create index by_name on notes (name)"
    with_shards = {"shard_by": {"notes": "name"}}  # noqa: RUF012

    @handles(Write)
    def write(self, command):
        self.db.execute("insert into notes (name, body) values (?, zeroblob(?))", [command.name, command.size])

    @handles(Erase)
    def erase(self, command):
        self.db.execute("delete from notes where name = ?", [command.name])

    @handles(Names)
    def names(self, query):
        return [name for (name,) in self.db.execute("select name from notes order by rowid")]


class ShardedNotes(Notes):
    shard_by = {"notes": "name"}  # noqa: RUF012


async def names_in(db):
    """Return the sorted names of all shards, with any repetitions."""
    return sorted(name for names in await db.query_all(Names()) for name in names)
