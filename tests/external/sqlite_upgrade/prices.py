"""An engine that stores the results of functions which differ between versions of SQLite."""

from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles

COMPUTED = """select round(?1, 2), printf('%.2f', ?1), cast(?1 / 3 as text),
    (select sum(column1) from (values (?1), (0.1), (1e16), (-1e16)))"""


class Price(Command[None], frozen=True, tag=1):
    name: ShardKey[str]
    amount: float


class Compute(Query[list], frozen=True, tag=2):
    amount: float


class Prices(SQLiteEngine):
    kind = "prices"
    schema = "create table prices (name, rounded, printed, third, total)"

    @handles(Price)
    def price(self, command):
        self.db.execute(f"insert into prices select ?2, * from ({COMPUTED})", [command.amount, command.name])

    @handles(Compute)
    def compute(self, query):
        return self.db.execute(COMPUTED, [query.amount]).fetchone()
