"""Move money between accounts with transactions: many at once, and not a cent is lost or counted twice.

python examples/bank.py                          a cluster of its own with four shards, in memory
python examples/bank.py aegis://127.0.0.1:7480   yours, such as the one that `aegis demo` starts
"""

import asyncio
import sys
from random import Random

import aegis_replication as aegis

ACCOUNTS = [f"account/{number}" for number in range(10)]


async def transfer(db: aegis.Client, payer: str, payee: str, amount: int) -> bool:
    """Move `amount`, unless the payer has less; says whether it was moved."""

    async def work(tx: aegis.Transaction) -> bool:
        found = await tx.get(payer)
        if found is None or int(found.value) < amount:
            return False
        await tx.increment(payer, -amount)
        await tx.increment(payee, amount)
        return True

    return await db.transact(work)  # again after a conflict, until it is committed


async def tour(db: aegis.Client) -> None:
    async with db.transaction() as tx:
        for account in ACCOUNTS:
            await tx.put(account, "100")

    random = Random(7)
    pairs = [random.sample(ACCOUNTS, 2) for _ in range(200)]
    moved = await asyncio.gather(*(transfer(db, payer, payee, random.randint(1, 50)) for payer, payee in pairs))

    balances = await db.transact(lambda tx: tx.get_many(ACCOUNTS))  # of one moment, in all shards
    print("all tried:", len(moved), "- some were refused for want of money:", not all(moved))
    print("sum of all accounts:", sum(int(item.value) for item in balances if item is not None))


async def main() -> None:
    if len(sys.argv) > 1:
        async with aegis.connect(sys.argv[1]) as db:
            await tour(db)
    else:
        async with aegis.LocalCluster(3, shards=4) as cluster:
            await tour(cluster.client())


asyncio.run(main())
