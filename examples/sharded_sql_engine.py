"""One SQL database for each group of tenants: the engine of sql_engine.py on shards that split as they grow.

python examples/sharded_sql_engine.py
aegis node start --shards auto --state-machine examples/sharded_sql_engine.py:GrowingEngine ...

- The tenants of a shard share its tables, so a tenant's statement must select that tenant's rows itself.
- A row belongs to the text in its column `tenant`, which should lead an index. A split copies all other rows to both
  halves. GrowingEngine refuses a schema that it can't divide. TenantsEngine takes any, and keeps its number of shards.
- A transaction across shards holds them whole, so it suits occasional transfers and quick changes of schema.
- Separate queries read each shard at a different moment. For an exact sum, send the reads as a transaction's commands.
"""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypeVar

from sql_engine import Execute, Result, Rows, Select, SqlEngine, Transaction, verb_of

import aegis_replication as aegis
from aegis_replication.shard import Shard
from aegis_replication.storage_engine import Command, Query, Splittable, handles

R = TypeVar("R")

TENANTS_PER_PRUNE = 500
TENANT_TABLES = """
    select t.name, c.type from sqlite_schema t, pragma_table_xinfo(iif(t.rootpage, t.name, null)) c
    where t.type = 'table' and lower(c.name) = 'tenant' order by t.name
"""
# Each of these could make `prune` fail, miss a tenant's data, or change that of another.
OBSTACLES = f"""
    with divided as ({TENANT_TABLES}), names as (select lower(name) from divided)
    select 'declare ' || name || '.tenant as text' from divided where lower(type) != 'text'
    union select 'omit the virtual table ' || name from sqlite_schema where type = 'table' and not rootpage
    union select 'omit the trigger ' || name from sqlite_schema where type = 'trigger' and lower(tbl_name) in names
    union select 'omit the foreign key of ' || t.name from sqlite_schema t, pragma_foreign_key_list(t.name) k
    where t.type = 'table' and (lower(t.name) in names or lower(k."table") in names)
"""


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

    kind = "sql-tenants"

    @handles(TenantWrite)
    def write(self, command: TenantWrite) -> list[Result]:
        self.require_own(command.tenant)
        return [*map(self.run, command.statements)]

    @handles(TenantRead)
    def read(self, query: TenantRead) -> Rows:
        self.require_own(query.tenant)
        return self.run(query.select).rows

    def require_own(self, tenant: str) -> None:
        if not self.replica.owns(tenant):
            raise aegis.CommandFailed("Refused", f"{tenant} belongs to another shard: send it with key={tenant!r}")


class GrowingEngine(TenantsEngine, Splittable):
    """A database whose shards split. Tables of tenants have no triggers or foreign keys, and no table is virtual."""

    kind = "sql-growing"  # so that it never opens the unchecked schema of a TenantsEngine

    def run(self, statement: Execute | Select) -> Result:
        result = super().run(statement)
        if verb_of(statement.sql) in ("create", "alter") and (obstacles := self.db.execute(OBSTACLES).fetchall()):
            raise aegis.CommandFailed("Refused", f"a split couldn't divide this schema: {min(obstacles)[0]}")
        return result

    def prune(self, after: Any) -> tuple[str, bytes] | None:
        first_table, first_tenant = after or ("", b"")
        for table, _ in self.db.execute(TENANT_TABLES).fetchall():
            first = first_tenant if table == first_table else b""
            if table >= first_table and (rest := self.prune_table(table, first)):
                return table, rest
        return None

    def prune_table(self, table: str, first: bytes) -> bytes | None:
        """Prune some tenants from `first` on, and return the next one. They are bytes, as SQLite allows bad UTF-8."""
        page = f"""
            select cast(tenant as blob) from {quoted(table)}
            where typeof(tenant) = 'text' and tenant collate binary >= cast(? as text)
            group by tenant collate binary order by tenant collate binary limit ?
        """
        tenants: list[bytes] = [tenant for (tenant,) in self.db.execute(page, [first, TENANTS_PER_PRUNE + 1])]
        others = [tenant for tenant in tenants[:TENANTS_PER_PRUNE] if not self.replica.owns(tenant)]
        marks = ", ".join(["cast(? as text)"] * len(others))
        self.db.execute(f"delete from {quoted(table)} where tenant collate binary in ({marks})", others)
        return tenants[-1] if len(tenants) > TENANTS_PER_PRUNE else None

    def sizes(self) -> Iterator[tuple[bytes, int]]:
        for table, _ in self.db.execute(TENANT_TABLES).fetchall():
            columns = self.db.execute("select name from pragma_table_info(?)", [table]).fetchall()
            size = " + ".join(f"total(length(cast({quoted(name)} as blob)))" for (name,) in columns)
            yield from self.db.execute(f"""
                select cast(tenant as blob), cast({size} as int) from {quoted(table)}
                where typeof(tenant) = 'text' group by tenant collate binary
            """)


def quoted(name: str) -> str:
    """Return a name as SQL."""
    return '"' + name.replace('"', '""') + '"'


async def atomically(db: aegis.Client, commands: Iterable[tuple[Shard | int, Command[R]]]) -> list[R]:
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
    await tx.execute(deposit(payer, -amount), key=payer)
    await tx.execute(deposit(payee, amount), key=payee)
    await tx.commit()


async def main() -> None:
    sharding = aegis.Sharding(auto=True, split_bytes=50_000)  # shards="auto" splits at 64 MiB
    async with aegis.LocalCluster(3, shards=sharding, state_machine=GrowingEngine) as cluster:
        db = cluster.client()
        schema = Execute("create table accounts (tenant text primary key, balance int check (balance >= 0)) strict")
        await db.call_all(Transaction([schema, Execute("create table logos (tenant text primary key, image blob)")]))
        for amount, tenant in enumerate(["ada", "bob", "cyd", "dan", "eve", "fay"], start=1):
            await db.call(deposit(tenant, amount), key=tenant)
            logo = Execute("insert into logos values (?, ?)", [tenant, bytes(9_000)])
            await db.call(TenantWrite(tenant, [logo]), key=tenant)

        while len(shards := await db.shard_map() or ()) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        print("shards:", len(shards))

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
