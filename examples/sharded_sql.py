"""The earlier sharded database, kept for its directories. For a new one, follow sharded_sql_engine.py.

One SQL database for each group of tenants: the machine of replicated_sql.py on hash shards.

python examples/sharded_sql.py
aegis node start --shards 4 --state-machine examples/sharded_sql.py:tenants ...

- The tenants of a shard share its tables, so a tenant's statement must select that tenant's rows itself.
- No transaction spans shards. A sum reads each shard at a different moment, and a change of schema may reach only some
  of them: write it so that it can be repeated.
"""

import asyncio
import sys
from pathlib import Path
from typing import Any

from msgspec import Struct
from msgspec.msgpack import decode, encode

import aegis_replication as aegis

sys.path.append(str(Path(__file__).parent))  # a node that runs this file doesn't look for modules beside it
from replicated_sql import Execute, SqlMachine, Transaction


class ForTenant(Struct, frozen=True, array_like=True, forbid_unknown_fields=True, tag=3):
    """A request that only the tenant's shard accepts. Send it with `key=tenant`."""

    tenant: str
    request: Execute | Transaction


class TenantsMachine(SqlMachine):
    """The database of one shard. A request without a tenant concerns the whole shard."""

    kind = "tenants"

    def __init__(self, replica: aegis.ReplicaInfo) -> None:
        super().__init__(replica.directory)
        self._replica = replica
        self.handlers = {**self.handlers, ForTenant: lambda command: self._apply(self._accept(command))}

    def check(self, command: ForTenant | Execute | Transaction) -> None:
        super().check(self._accept(command))

    def query(self, query: bytes) -> Any:
        return super().query(encode(self._accept(decode(query, type=ForTenant | Execute | Transaction))))

    def _accept(self, asked: ForTenant | Execute | Transaction) -> Execute | Transaction:
        """Return the statements of `asked`. Raises InvalidCommand if its tenant belongs to another shard."""
        if not isinstance(asked, ForTenant):
            return asked
        if not self._replica.owns(asked.tenant):
            raise aegis.InvalidCommand(f"{asked.tenant} belongs to another shard: send it with key={asked.tenant!r}")
        return asked.request


def tenants(replica: aegis.ReplicaInfo) -> TenantsMachine:
    """Return the machine of a replica."""
    return TenantsMachine(replica)


async def main() -> None:
    async with aegis.LocalCluster(3, shards=4, state_machine=aegis.PerReplica(tenants)) as cluster:
        db = cluster.client()
        await db.call_all(Execute("create table if not exists orders (tenant text, amount integer)"))

        for amount, tenant in enumerate(["ada", "bob", "cyd", "dan", "eve", "fay"], start=1):
            await db.call(ForTenant(tenant, Execute("insert into orders values (?, ?)", [tenant, amount])), key=tenant)

        of_bob = ForTenant("bob", Execute("select amount from orders where tenant = 'bob'"))
        print("bob:", (await db.query(of_bob, key="bob"))["rows"])
        try:
            await db.query(of_bob, key="ada")
        except aegis.InvalidCommand as error:
            print("refused:", error)

        total = Execute("select coalesce(sum(amount), 0) from orders")
        answers = await db.query_all(total)
        print("sum of all shards:", sum(answer["rows"][0][0] for answer in answers))


if __name__ == "__main__":
    asyncio.run(main())
