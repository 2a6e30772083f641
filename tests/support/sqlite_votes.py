"""A small database on SQLiteEngine, and a variant whose shards can split."""

from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, NotYet, Query, ShardKey, handles


class Vote(Command[int], frozen=True, tag=1):
    name: ShardKey[str]
    count: int = 1


class Count(Query[int], frozen=True, tag=2):
    name: ShardKey[str]
    at_least: int = 0


class Ranking(Query[list[tuple[str, int]]], frozen=True, tag=3):
    pass


class Votes(SQLiteEngine):
    kind = "votes"
    schema = "create table votes (name text primary key, count int check (count >= 0))"
    with_shards = {"shard_by": {"votes": "name"}}  # noqa: RUF012

    @handles(Vote)
    def vote(self, command):
        self.db.execute("insert or ignore into votes values (?, 0)", [command.name])
        add = "update votes set count = count + ? where name = ? returning count"
        return self.db.execute(add, [command.count, command.name]).fetchone()[0]

    @handles(Count)
    def count(self, query):
        [(count,)] = self.db.execute("select ifnull(max(count), 0) from votes where name = ?", [query.name])
        if count < query.at_least:
            raise NotYet(f"only {count}")
        return count

    @handles(Ranking)
    def ranking(self, query):
        return self.db.execute("select name, count from votes order by count desc, name")


class SplittableVotes(Votes):
    shard_by = {"votes": "name"}  # noqa: RUF012
