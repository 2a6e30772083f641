"""A client of the sharded SQL example that transfers until it is killed, and prints the id of each commit."""

import asyncio
import sys
import uuid
from contextlib import suppress
from random import Random

import aegis_replication as aegis
from tests.support.sql_engines import Execute, sharded

TENANTS = [f"tenant {number}" for number in range(12)]


async def transfer_forever(db: aegis.Client, random: Random) -> None:
    while True:
        name, amount, commands = uuid.uuid4().hex, random.randint(1, 80), []
        for tenant, change in zip(random.sample(TENANTS, 2), (-amount, amount)):
            shard, note = await db.shard_of(tenant), Execute("insert into ledger values (?, ?)", [name, change])
            commands += [(shard, note), (shard, sharded.deposit(tenant, change))]
        with suppress(aegis.CommandFailed):
            await sharded.atomically(db, commands)
            print(name, flush=True)


async def main() -> None:
    async with aegis.connect(sys.argv[1], timeout=60) as db:
        await asyncio.gather(*(transfer_forever(db, Random(seed)) for seed in range(3)))


if __name__ == "__main__":
    asyncio.run(main())
