"""One SQL database for each group of tenants: the engine of sql_engine.py on hash shards.

python examples/sharded_sql_engine.py
aegis node start --shards 4 --state-machine examples/sharded_sql_engine.py:TenantsEngine ...

- The tenants of a shard share its tables, so a tenant's statement must select that tenant's rows itself.
- A transaction across shards holds them whole, so it suits occasional transfers and quick changes of schema.
- Separate queries read each shard at a different moment. For an exact sum, send the reads as a transaction's commands.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from typing import TypeVar

from sql_engine import Execute, Select, SqlEngine, Transaction
from sql_sandbox import Result, Rows

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, Query, handles

R = TypeVar("R")


class TenantWrite(Command[list[Result]], frozen=True, tag=4):
    """A transaction that only the tenant's shard accepts. Send it with `key=tenant`."""

    tenant: str
    statements: Sequence[Execute]

    @property
    def adds_data(self) -> bool:
        return any(each.adds_data for each in self.statements)


class TenantRead(Query[Rows], frozen=True, tag=5):
    """A query that only the tenant's shard accepts. Send it with `key=tenant`."""

    tenant: str
    select: Select


class TenantsEngine(SqlEngine):
    """The database of one shard. A request without a tenant concerns the whole shard."""

    kind = "sqlite-tenants"

    @handles(TenantWrite)
    def write(self, command: TenantWrite) -> list[Result]:
        self.require_own(command.tenant)
        return self.transaction(Transaction(command.statements))

    @handles(TenantRead)
    def read(self, query: TenantRead) -> Rows:
        self.require_own(query.tenant)
        return self.select(query.select)

    def trial(self) -> AbstractContextManager[None]:
        return self.db.trial()

    def require_own(self, tenant: str) -> None:
        if not self.replica.owns(tenant):
            raise aegis.CommandFailed("Refused", f"{tenant} belongs to another shard: send it with key={tenant!r}")


async def atomically(db: aegis.Client, commands: Iterable[tuple[int, Command[R]]]) -> list[R]:
    """Run each command in its shard, and return their results. If one raises CommandFailed, none takes effect."""
    tx = await aegis.TransactionCoordinator(db).begin()
    for shard, command in commands:
        await tx.execute_on_shard(shard, command)
    return await tx.commit() or []


def deposit(tenant: str, amount: int) -> TenantWrite:
    """Return the command that adds to a balance. It opens a missing account, where an update alone would do nothing."""
    create = Execute("insert or ignore into accounts values (?, 0)", [tenant])
    add = Execute("update accounts set balance = balance + ? where tenant = ?", [amount, tenant])
    return TenantWrite(tenant, [create, add])


async def transfer(db: aegis.Client, payer: str, payee: str, amount: int) -> None:
    """Move an amount between two tenants. Raises CommandFailed if the payer lacks it."""
    commands = deposit(payer, -amount), deposit(payee, amount)
    await atomically(db, [(await db.shard_of(each.tenant), each) for each in commands])


async def main() -> None:
    async with aegis.LocalCluster(3, shards=4, state_machine=TenantsEngine) as cluster:
        db = cluster.client()
        shards = [shard.id for shard in await db.shard_map() or ()]
        schema = Execute("create table accounts (tenant text primary key, balance int check (balance >= 0)) strict")
        await atomically(db, [(shard, schema) for shard in shards])
        for amount, tenant in enumerate(["ada", "bob", "cyd", "dan", "eve", "fay"], start=1):
            await db.call(deposit(tenant, amount), key=tenant)

        await transfer(db, "fay", "bob", 5)
        try:
            await transfer(db, "fay", "bob", 5)
        except aegis.CommandFailed as refusal:
            print("refused:", refusal)

        of_bob = TenantRead("bob", Select("select balance from accounts where tenant = 'bob'"))
        print("bob:", await db.query(of_bob, key="bob"))
        total = Execute("select coalesce(sum(balance), 0) from accounts")
        results = await atomically(db, [(shard, total) for shard in shards])
        print("sum of all shards:", sum(result.rows[0][0] for result in results))


if __name__ == "__main__":
    asyncio.run(main())
