"""A replicated, sharded shop whose handlers use SQLAlchemy, and whose tables Alembic makes.

    python examples/shop/shop.py

It needs the extra `sqlalchemy`. docs/builders/sqlalchemy.md shows how to generate further revisions.
"""

import asyncio
from datetime import datetime
from uuid import UUID, uuid4

from sqlalchemy import func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import aegis_replication as aegis
from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from aegis_replication.storage_engine import ShardKey


class Base(DeclarativeBase):
    """The base of the models."""


class Order(Base):
    """One item that a customer has ordered."""

    __tablename__ = "orders"
    id: Mapped[UUID] = mapped_column(primary_key=True, default=uuid4)
    customer: Mapped[str] = mapped_column(index=True)
    item: Mapped[str]
    placed: Mapped[datetime] = mapped_column(server_default=func.now())


class Shop(SQLAlchemyEngine):
    """The handlers of the shop."""

    kind = "shop"
    migrations = "migrations"
    shard_by = (Order.customer,)
    unique_per_shard = ("orders(id)",)  # it is random, so no other shard has it

    @aegis.command
    def place(self, customer: ShardKey[str], item: str) -> UUID:
        """Place an order, and return its id."""
        with self.session() as session:
            session.add(order := Order(customer=customer, item=item))
        return order.id

    @aegis.query
    def items(self, customer: ShardKey[str]) -> list[str]:
        """Return what a customer has ordered."""
        with self.session() as session:
            return [*session.scalars(select(Order.item).filter_by(customer=customer).order_by(Order.item))]


async def main() -> None:
    """Place orders before and after the loss of a node."""
    async with aegis.LocalCluster(3, state_machine=Shop) as cluster:
        db = cluster.client()
        await db.call_all(Shop.upgrade.request("0001"))  # on a new cluster, and after each deploy of a revision
        shop = db.machine(Shop)
        await shop.place("ada", "tea")
        await cluster.kill("n1")
        await shop.place("ada", "cake")
        print("ada has ordered:", await shop.items("ada"))


if __name__ == "__main__":
    asyncio.run(main())
