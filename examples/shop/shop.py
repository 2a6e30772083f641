"""A replicated, sharded shop whose handlers use SQLAlchemy, and whose tables Alembic makes.

    python examples/shop/shop.py

It needs the extra `sqlalchemy`. docs/builders/sqlalchemy.md shows how to generate further revisions.
"""

import asyncio
from datetime import datetime
from pathlib import Path
from uuid import UUID, uuid4

from sqlalchemy import func, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import aegis_replication as aegis
from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from aegis_replication.storage_engine import Command, Query, ShardKey, handles


class Base(DeclarativeBase):
    """The base of the models."""


class Order(Base):
    """One item that a customer has ordered."""

    __tablename__ = "orders"
    id: Mapped[UUID] = mapped_column(primary_key=True, default=uuid4)
    customer: Mapped[str] = mapped_column(index=True)
    item: Mapped[str]
    placed: Mapped[datetime] = mapped_column(server_default=func.now())


class Upgrade(Command[list[str]], frozen=True, tag=1):
    """Applies the missing revisions to a shard."""

    revision: str


class Place(Command[UUID], frozen=True, tag=2):
    """Places an order, and returns its id."""

    customer: ShardKey[str]
    item: str


class Items(Query[list[str]], frozen=True, tag=3):
    """Returns what a customer has ordered."""

    customer: ShardKey[str]


class Shop(SQLAlchemyEngine):
    """The handlers of the shop."""

    kind = "shop"

    @handles(Upgrade)
    def _upgrade(self, command: Upgrade) -> list[str]:
        return self.run_alembic(Path(__file__).with_name("migrations"), command.revision)

    @handles(Place)
    def _place(self, command: Place) -> UUID:
        with self.session() as session:
            session.add(order := Order(customer=command.customer, item=command.item))
        return order.id

    @handles(Items)
    def _items(self, query: Items) -> list[str]:
        with self.session() as session:
            return [*session.scalars(select(Order.item).filter_by(customer=query.customer).order_by(Order.item))]


async def main() -> None:
    """Place orders before and after the loss of a node."""
    async with aegis.LocalCluster(3, shards=4, state_machine=Shop) as cluster:
        db = cluster.client()
        await db.call_all(Upgrade("0001"))  # on a new cluster, and after each deploy of a revision
        await db.call(Place("ada", "tea"))
        await cluster.kill("n1")
        await db.call(Place("ada", "cake"))
        print("ada has ordered:", await db.query(Items("ada")))


if __name__ == "__main__":
    asyncio.run(main())
