"""The survey's engine on SQLAlchemy. Its handlers are functions of a session, which the baselines call too."""

from sqlalchemy import select
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

import aegis_replication as aegis
from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from aegis_replication.storage_engine import ShardKey
from helpers.survey import shop
from helpers.survey.inputs import Item
from helpers.survey.typed_shop import ItemModel


class Base(DeclarativeBase):
    """The base of the models."""


class Counter(Base):
    """A row of `counters`."""

    __tablename__ = "counters"
    name: Mapped[str] = mapped_column(primary_key=True)
    count: Mapped[int]


class StoredItem(Base):
    """A row of `items`."""

    __tablename__ = "items"
    id: Mapped[int] = mapped_column(primary_key=True)
    shop: Mapped[str]
    name: Mapped[str]
    price: Mapped[float]
    note: Mapped[str]


def add(session: Session, name: str) -> None:
    """Add one to a counter."""
    session.add(counter := session.get(Counter, name) or Counter(name=name, count=0))
    counter.count += 1


def count(session: Session, name: str) -> int:
    """Return a counter."""
    return session.get_one(Counter, name).count


def insert(session: Session, shop: str, items: list[Item]) -> None:
    """Add an object for each item."""
    session.add_all(StoredItem(shop=shop, name=name, price=price, note=note) for name, price, note in items)


def objects(session: Session, shop: str) -> list[StoredItem]:
    """Return the items of a shop."""
    return [*session.scalars(select(StoredItem).filter_by(shop=shop).order_by(StoredItem.id))]


def tuples(session: Session, shop: str) -> list[Item]:
    """Return the values of those items."""
    return [(item.name, item.price, item.note) for item in objects(session, shop)]


class OrmShop(SQLAlchemyEngine):
    """An engine with the tables of `Shop`. Most methods run the function of their name."""

    kind = "shop"
    schema = shop.SCHEMA
    shard_by = shop.TABLES

    @aegis.command
    def add(self, name: ShardKey[str]) -> None:
        with self.session() as session:
            add(session, name)

    @aegis.query
    def count(self, name: ShardKey[str]) -> int:
        with self.session() as session:
            return count(session, name)

    @aegis.command
    def insert(self, shop: ShardKey[str], items: list[Item]) -> None:
        with self.session() as session:
            insert(session, shop, items)

    @aegis.query
    def tuples(self, shop: ShardKey[str]) -> list[Item]:
        with self.session() as session:
            return tuples(session, shop)

    @aegis.query
    def models(self, shop: ShardKey[str]) -> list[ItemModel]:
        with self.session() as session:
            return objects(session, shop)

    @aegis.command
    def load(self, pairs: dict[ShardKey[str], str]) -> None:
        shop.load(self.db, pairs)

    @aegis.command
    def migrate(self, directory: str) -> None:
        """Apply the newest revisions in a directory."""
        self.run_alembic(directory)

    @aegis.query
    def checksum(self, table: str) -> int:
        return shop.checksum(self.db, table)
