"""An engine that stores the results of functions which differ between versions of SQLite."""

from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles


class Price(Command[tuple[str, float, str]], frozen=True, tag=1):
    name: ShardKey[str]
    amount: float


class Count(Query[int], frozen=True, tag=2):
    pass


class Prices(SQLiteEngine):
    kind = "prices"
    schema = "create table prices (name text primary key, rounded real, third text)"

    @handles(Price)
    def price(self, command):
        insert = "insert into prices values (?1, round(?2, 2), ?2 / 3) returning *"
        return self.db.execute(insert, [command.name, command.amount]).fetchone()

    @handles(Count)
    def count(self, query):
        return self.db.execute("select count(*) from prices").fetchone()[0]


class ShardedPrices(Prices):
    shard_by = {"prices": "name"}  # noqa: RUF012
