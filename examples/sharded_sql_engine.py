"""One SQL database for each group of tenants: the engine of sql_engine.py on hash shards.

python examples/sharded_sql_engine.py
aegis node start --shards 4 --state-machine examples/sharded_sql_engine.py:TenantsEngine ...

- The tenants of a shard share its tables, so a tenant's statement must select that tenant's rows itself.
- No transaction spans shards. A sum reads each shard at a different moment, and a change of schema may reach only some
  of them: write it so that it can be repeated.
"""

import asyncio
from collections.abc import Sequence

from sql_engine import Execute, Select, SqlEngine, Transaction
from sql_sandbox import Result, Rows

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, Query, handles


class TenantWrite(Command[list[Result]], frozen=True, tag=4):
    """A transaction that only the tenant's shard accepts. Send it with `key=tenant`."""

    tenant: str
    statements: Sequence[Execute]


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

    def require_own(self, tenant: str) -> None:
        if not self.replica.owns(tenant):
            raise aegis.CommandFailed("Refused", f"{tenant} belongs to another shard: send it with key={tenant!r}")


async def main() -> None:
    async with aegis.LocalCluster(3, shards=4, state_machine=TenantsEngine) as cluster:
        db = cluster.client()
        shards = [shard.id for shard in await db.shard_map() or ()]
        for shard in shards:
            await db.call(Execute("create table if not exists orders (tenant text, amount integer)"), shard=shard)

        for amount, tenant in enumerate(["ada", "bob", "cyd", "dan", "eve", "fay"], start=1):
            order = Execute("insert into orders values (?, ?)", [tenant, amount])
            await db.call(TenantWrite(tenant, [order]), key=tenant)

        of_bob = TenantRead("bob", Select("select amount from orders where tenant = 'bob'"))
        print("bob:", await db.query(of_bob, key="bob"))
        total = Select("select coalesce(sum(amount), 0) from orders")
        answers = await asyncio.gather(*(db.query(total, shard=shard) for shard in shards))
        print("sum of all shards:", sum(rows[0][0] for rows in answers))


if __name__ == "__main__":
    asyncio.run(main())
