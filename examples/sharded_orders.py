"""Keep orders in a sharded cluster, which gains a node and gives up another while orders come in.

python examples/sharded_orders.py
"""

import asyncio

import aegis_replication as aegis
from aegis_replication.cluster import Cluster, ShardOverview

CUSTOMERS = ["ada", "bob", "cyd", "dan", "eve", "fay"]


async def place_order(db: aegis.Client, customer: str, item: str) -> None:
    """Store an order under the customer's next number."""
    tag = "{" + customer + "}"  # keys with the same hash tag are in one shard, where a transaction takes one round

    async def work(tx: aegis.Transaction) -> None:
        number = await tx.increment(f"count/{tag}")
        await tx.put(f"order/{tag}/{number:06}", item)

    await db.transact(work)


async def keep_ordering(db: aegis.Client, closing: asyncio.Event) -> int:
    """Place orders until `closing` is set, and return how many."""
    placed = 0
    while not closing.is_set():
        await place_order(db, CUSTOMERS[placed % len(CUSTOMERS)], "tea")
        placed += 1
        await asyncio.sleep(0.05)
    return placed


def replicas(overview: ShardOverview) -> dict[str, int]:
    """Return how many replicas each node holds."""
    return {row.node: row.replicas for row in overview.nodes}


async def main() -> None:
    async with aegis.LocalCluster(3, shards=4) as local:
        db = local.client()
        for customer in CUSTOMERS:
            await place_order(db, customer, "teapot")
        print("of one customer, from one shard:", await db.count(prefix="order/{ada}/"))
        print("from all shards, in order:", *[item.key.decode() for item in (await db.list(limit=3)).items])

        cluster, closing = Cluster(db), asyncio.Event()
        ordering = asyncio.create_task(keep_ordering(db, closing))
        print("three nodes:", replicas(await cluster.shards()))
        await local.add_node()
        print("n4 has joined:", replicas(await cluster.wait_at_rest()))
        print("n1 has left:", replicas(await cluster.decommission("n1")))
        await local.stop("n1")
        closing.set()
        placed = len(CUSTOMERS) + await ordering
        print("each order is there once:", await db.count(prefix="order/") == placed)


asyncio.run(main())
