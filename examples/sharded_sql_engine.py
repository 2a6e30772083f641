"""One SQL database for each group of tenants: the engine of sql_engine.py on shards that split as they grow.

python examples/sharded_sql_engine.py
aegis node start --state-machine examples/sharded_sql_engine.py:TenantsEngine ...

- `shard_by` names each table that clients may fill, and its column for the tenant.
- A tenant's statement that uses another tenant's rows is refused: docs/builders/shards.md has the rules.
- A transaction across shards holds them whole, so it suits occasional transfers and quick changes of schema.
- Separate queries read each shard at a different moment. For an exact sum, send the reads as a transaction's commands.
"""

import asyncio
from collections.abc import Iterable, Sequence

from sql_engine import Execute, Result, Rows, Select, SqlEngine, Transaction

import aegis_replication as aegis
from aegis_replication.shard import Shard
from aegis_replication.storage_engine import Command, Query, ShardKey, handles


class TenantWrite(Command[list[Result]], frozen=True, tag=4):
    """A transaction on the rows of one tenant."""

    tenant: ShardKey[str]
    statements: Sequence[Execute]

    @property
    def adds_data(self) -> bool:
        return any(each.adds_data for each in self.statements)


class TenantRead(Query[Rows], frozen=True, tag=5):
    """A query on the rows of one tenant."""

    tenant: ShardKey[str]
    select: Select


class TenantsEngine(SqlEngine):
    """The database of one shard. A request without a tenant concerns the whole shard."""

    kind = "sql-tenants"
    shard_by = {"accounts": "tenant", "logos": "tenant"}  # noqa: RUF012

    @handles(TenantWrite)
    def write(self, command: TenantWrite) -> list[Result]:
        return [*map(self.run, command.statements)]

    @handles(TenantRead)
    def read(self, query: TenantRead) -> Rows:
        return self.run(query.select).rows


async def atomically[R](db: aegis.Client, commands: Iterable[tuple[Shard | int, Command[R]]]) -> list[R]:
    """Run each command in its shard, and return their results. If one raises CommandFailed, none takes effect.

    Raises OutdatedShard, also without effect, if a shard has split: try again with a new map.
    """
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
    tx = await aegis.TransactionCoordinator(db).begin()
    await tx.execute(deposit(payer, -amount))
    await tx.execute(deposit(payee, amount))
    await tx.commit()


async def main() -> None:
    sharding = aegis.Sharding(auto=True, split_bytes=50_000)  # so small that six tenants exceed it
    async with aegis.LocalCluster(3, shards=sharding, state_machine=TenantsEngine) as cluster:
        db = cluster.client()
        schema = Execute("create table accounts (tenant text primary key, balance int check (balance >= 0)) strict")
        await db.call_all(Transaction([schema, Execute("create table logos (tenant text primary key, image blob)")]))
        for amount, tenant in enumerate(["ada", "bob", "cyd", "dan", "eve", "fay"], start=1):
            await db.call(deposit(tenant, amount))
            logo = Execute("insert into logos values (?, ?)", [tenant, bytes(9_000)])
            await db.call(TenantWrite(tenant, [logo]))

        while len(shards := await db.shard_map() or ()) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        print("shards:", len(shards))

        await transfer(db, "fay", "bob", 5)
        try:
            await transfer(db, "fay", "bob", 5)
        except aegis.CommandFailed as refusal:
            print("refused:", refusal)

        of_bob = TenantRead("bob", Select("select balance from accounts where tenant = 'bob'"))
        print("bob:", await db.query(of_bob))
        total = Execute("select coalesce(sum(balance), 0) from accounts")
        results = await atomically(db, [(shard, total) for shard in shards])
        print("sum of all shards:", sum(result.rows[0][0] for result in results))


if __name__ == "__main__":
    asyncio.run(main())
