"""A shopping cart that is edited at two nodes while they can't reach each other, and merged when they can."""

import asyncio

import aegis_replication as aegis
from aegis_replication.crdt import ORSet


async def main() -> None:
    async with aegis.LocalCluster(3) as cluster:
        phone = cluster.client().crdt("cart", ORSet, node="n1")
        laptop = cluster.client().crdt("cart", ORSet, node="n2")
        await phone.update(["tea", "milk", "bread"], consistency="all")

        cluster.partition(["n1"], ["n2", "n3"])  # n1 has no majority, and takes updates all the same
        await phone.remove("milk")
        await phone.remove("tea")
        await phone.add("honey")
        await laptop.add("tea")  # an add wins over a remove that didn't see it
        await laptop.add("eggs")
        print("apart, the phone: ", await phone.elements())
        print("apart, the laptop:", await laptop.elements())

        cluster.heal()
        async for cart in phone.changes():
            if "eggs" in cart:
                break
        print("merged, the phone: ", await phone.elements())
        print("merged, the laptop:", await laptop.elements(consistency="all"))


if __name__ == "__main__":
    asyncio.run(main())
