"""Store pydantic models in a collection: validated, typed, and plain JSON for other programs. Needs pydantic."""

import asyncio
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID, uuid4

from pydantic import BaseModel, Field

import aegis_replication as aegis


class Order(BaseModel):
    customer: UUID
    item: str
    quantity: int = Field(gt=0)
    price: Decimal
    paid_at: datetime | None = None


async def main() -> None:
    async with aegis.LocalCluster(3, shards=4) as cluster:
        db = cluster.client()
        orders = db.collection("orders/", Order)
        revenue = db.collection("revenue/", Decimal)
        await orders.put("17", Order(customer=uuid4(), item="teapot", quantity=2, price=Decimal("19.90")))

        async def pay(tx: aegis.Transaction) -> None:
            order = await orders.within(tx).get("17")
            if order is None or order.paid_at is not None:
                return
            order.paid_at = datetime(2026, 3, 1, tzinfo=UTC)
            total = await revenue.within(tx).get(order.item) or Decimal(0)
            await orders.within(tx).put("17", order)
            await revenue.within(tx).put(order.item, total + order.quantity * order.price)

        async with orders.watch() as changes:
            await asyncio.gather(db.transact(pay), db.transact(pay))  # the order is paid once
            change = await anext(changes)
            print("order", change.key, "paid at", change.value and change.value.paid_at)

        await db.put("orders/18", '{"item": "cup"}')  # written by a program that doesn't know the model
        try:
            await orders.get("18")
        except aegis.InvalidValue as error:
            print(error)

        async for entry in revenue.scan():
            print("revenue:", entry.key, entry.value)


asyncio.run(main())
