"""The bank of versus_postgres.py, on SQLiteEngine and on PostgreSQL."""

import asyncio
from collections.abc import Awaitable
from typing import Any, Protocol

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles

TENANTS = [f"t{number}" for number in range(1000)]
ACCOUNTS = 10  # of each tenant
BALANCE = 1_000_000

TABLES = """
    create table votes (name text primary key, count int);
    create table accounts (tenant text, id int, balance int, primary key (tenant, id));
    create table history (tenant text, source int, target int);
    create table bulk (key text primary key, value text);
"""
TOTALS = """select (select coalesce(sum(count), 0) from votes), (select coalesce(sum(balance), 0) from accounts),
    (select count(*) from history), (select count(*) from bulk)"""

# PostgreSQL's forms of the statements of `BankEngine`.
UPSERT = "insert into votes values ($1, 1) on conflict (name) do update set count = votes.count + 1 returning count"
READ_BALANCE = "select balance from accounts where tenant = $1 and id = $2 for update"
WRITE_BALANCE = "update accounts set balance = $1 where tenant = $2 and id = $3"
ADD_HISTORY = "insert into history values ($1, $2, $3)"
TRANSFER_FUNCTION = """
    create function transfer(t text, source int, target int) returns int language plpgsql as $$
    declare a int; b int;
    begin
        select balance into a from accounts where tenant = t and id = source for update;
        select balance into b from accounts where tenant = t and id = target for update;
        if a < 1 then raise exception 'no money'; end if;
        update accounts set balance = a - 1 where tenant = t and id = source;
        update accounts set balance = b + 1 where tenant = t and id = target;
        insert into history values (t, source, target);
        return a - 1;
    end $$
"""


class Vote(Command[int], frozen=True, tag=1):
    """The README's upsert."""

    name: ShardKey[str]


class Transfer(Command[int], frozen=True, tag=2):
    """Moves one unit between two accounts of a tenant, in five statements."""

    tenant: ShardKey[str]
    source: int
    target: int


class Count(Query[int], frozen=True, tag=3):
    """Reads one row by its primary key."""

    name: ShardKey[str]


class Load(Command[int], frozen=True, tag=4):
    """Inserts many rows."""

    rows: dict[ShardKey[str], str]


class Open(Command[None], frozen=True, tag=5):
    """Opens the accounts of a tenant."""

    tenant: ShardKey[str]


class Totals(Query[list[int]], frozen=True, tag=6):
    """Returns the row of TOTALS."""


class BankEngine(SQLiteEngine):
    """The handlers of the bank."""

    kind = "bank"
    schema = TABLES
    shard_by = {"votes": "name", "accounts": "tenant", "history": "tenant", "bulk": "key"}  # noqa: RUF012

    @handles(Vote)
    def _vote(self, command: Vote) -> Any:
        add = "insert into votes values (?, 1) on conflict do update set count = count + 1 returning count"
        return self.db.execute(add, [command.name]).fetchone()[0]

    @handles(Transfer)
    def _transfer(self, command: Transfer) -> Any:
        tenant, source, target = command.tenant, command.source, command.target
        read = "select balance from accounts where tenant = ? and id = ?"
        [paying] = self.db.execute(read, [tenant, source]).fetchone()
        [paid] = self.db.execute(read, [tenant, target]).fetchone()
        if paying < 1:
            raise aegis.CommandFailed("NoMoney", tenant)
        write = "update accounts set balance = ? where tenant = ? and id = ?"
        self.db.execute(write, [paying - 1, tenant, source])
        self.db.execute(write, [paid + 1, tenant, target])
        self.db.execute("insert into history values (?, ?, ?)", [tenant, source, target])
        return paying - 1

    @handles(Count)
    def _count(self, query: Count) -> Any:
        return self.db.execute("select count from votes where name = ?", [query.name]).fetchone()[0]

    @handles(Load)
    def _load(self, command: Load) -> int:
        return self.db.executemany("insert into bulk values (?, ?)", command.rows.items()).rowcount

    @handles(Open)
    def _open_accounts(self, command: Open) -> None:
        rows = [(command.tenant, number, BALANCE) for number in range(ACCOUNTS)]
        self.db.executemany("insert into accounts values (?, ?, ?)", rows)

    @handles(Totals)
    def _totals(self, query: Totals) -> Any:
        return self.db.execute(TOTALS).fetchone()


class Bank(Protocol):
    """The calls of one system. `caller` is the number of the calling task."""

    def fill(self) -> Awaitable[object]:
        """Give each tenant its accounts and one vote."""

    def upsert(self, caller: int, tenant: str) -> Awaitable[object]:
        """Add a vote."""

    def transfer(self, caller: int, tenant: str, source: int, target: int) -> Awaitable[object]:
        """Make a transfer in one call."""

    def transfer_in_python(self, caller: int, tenant: str, source: int, target: int) -> Awaitable[object]:
        """Make a transfer whose logic is written in Python."""

    def read(self, caller: int, tenant: str) -> Awaitable[object]:
        """Read a tenant's votes."""

    def load(self, rows: dict[str, str]) -> Awaitable[object]:
        """Insert rows."""

    def totals(self) -> Awaitable[list[int]]:
        """Return the row of TOTALS."""


class AegisBank:
    """The Bank of a cluster, whose callers share one client."""

    def __init__(self, db: aegis.Client) -> None:
        self._db = db

    def fill(self) -> Awaitable[object]:
        return asyncio.gather(*(self._db.call(kind(tenant)) for tenant in TENANTS for kind in (Open, Vote)))

    def upsert(self, caller: int, tenant: str) -> Awaitable[object]:
        return self._db.call(Vote(tenant))

    def transfer(self, caller: int, tenant: str, source: int, target: int) -> Awaitable[object]:
        return self._db.call(Transfer(tenant, source, target))

    transfer_in_python = transfer

    def read(self, caller: int, tenant: str) -> Awaitable[object]:
        return self._db.query(Count(tenant))

    def load(self, rows: dict[str, str]) -> Awaitable[object]:
        return self._db.call_batch(Load(rows))

    async def totals(self) -> list[int]:
        return [*map(sum, zip(*await self._db.query_all(Totals()), strict=True))]


class PostgresBank:
    """The Bank of a primary, to which each caller has a connection of asyncpg."""

    def __init__(self, connections: list[Any]) -> None:
        self._connections = connections

    async def fill(self) -> None:
        first = self._connections[0]
        await first.execute(TABLES + TRANSFER_FUNCTION)
        accounts = [(tenant, number, BALANCE) for tenant in TENANTS for number in range(ACCOUNTS)]
        await first.copy_records_to_table("accounts", records=accounts)
        await first.copy_records_to_table("votes", records=[(tenant, 1) for tenant in TENANTS])
        await first.execute("analyze accounts; analyze votes")

    def upsert(self, caller: int, tenant: str) -> Any:
        return self._connections[caller].fetchval(UPSERT, tenant)

    def transfer(self, caller: int, tenant: str, source: int, target: int) -> Any:
        return self._connections[caller].fetchval("select transfer($1, $2, $3)", tenant, source, target)

    async def transfer_in_python(self, caller: int, tenant: str, source: int, target: int) -> None:
        connection = self._connections[caller]
        async with connection.transaction():
            paying = await connection.fetchval(READ_BALANCE, tenant, source)
            paid = await connection.fetchval(READ_BALANCE, tenant, target)
            await connection.execute(WRITE_BALANCE, paying - 1, tenant, source)
            await connection.execute(WRITE_BALANCE, paid + 1, tenant, target)
            await connection.execute(ADD_HISTORY, tenant, source, target)

    def read(self, caller: int, tenant: str) -> Any:
        return self._connections[caller].fetchval("select count from votes where name = $1", tenant)

    def load(self, rows: dict[str, str]) -> Any:
        return self._connections[0].copy_records_to_table("bulk", records=rows.items())

    async def totals(self) -> list[int]:
        return [*await self._connections[0].fetchrow(TOTALS)]
