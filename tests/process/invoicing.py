"""An SQLAlchemy application with `shard_by`: methods, Pydantic models, generated ids, a shared table and a trigger."""

import os

from pydantic import BaseModel
from sqlalchemy import ForeignKey, ForeignKeyConstraint, Index, UniqueConstraint, delete
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

import aegis_replication as aegis
from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from aegis_replication.storage_engine import ShardKey

COUNT_INVOICES = """
    create trigger count_invoices after insert on invoices
    begin update customers set billed = billed + 1 where name = new.customer; end
"""


class Base(DeclarativeBase):
    pass


class Plan(Base):
    __tablename__ = "plans"
    code: Mapped[str] = mapped_column(primary_key=True)


class Customer(Base):
    __tablename__ = "customers"
    name: Mapped[str] = mapped_column(primary_key=True)
    plan: Mapped[str | None] = mapped_column(ForeignKey("plans.code"), index=True)
    balance: Mapped[int]
    billed: Mapped[int]


class Line(Base):
    __tablename__ = "lines"
    __table_args__ = (
        ForeignKeyConstraint(["customer", "invoice"], ["invoices.customer", "invoices.id"], ondelete="CASCADE"),
        Index("by_invoice", "customer", "invoice"),
        {"sqlite_autoincrement": True},
    )
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str]
    invoice: Mapped[int]
    item: Mapped[str]


class Invoice(Base):
    __tablename__ = "invoices"
    __table_args__ = UniqueConstraint("customer", "id"), {"sqlite_autoincrement": True}
    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str | None] = mapped_column(ForeignKey("customers.name", ondelete="CASCADE"))
    lines: Mapped[list[Line]] = relationship()


class LineIn(BaseModel):
    item: str


class LineOut(LineIn):
    id: int
    invoice: int


class Invoicing(SQLAlchemyEngine):
    kind = "invoicing"
    migrations = os.environ.get("INVOICING_MIGRATIONS", "migrations")
    shard_by = (Plan, Customer.name, Invoice.customer, Line.customer)

    @aegis.command
    def offer(self, code: str) -> None:
        with self.session() as session:
            session.merge(Plan(code=code))

    @aegis.command
    def bill(self, customer: ShardKey[str], body: LineIn) -> LineOut:
        with self.session() as session:
            session.add(Invoice(customer=customer, lines=[line := Line(item=body.item)]))
        return line

    @aegis.command
    def void(self, customer: ShardKey[str], invoice: int) -> None:
        with self.session() as session:
            session.execute(delete(Invoice).filter_by(customer=customer, id=invoice))

    @aegis.command
    def pay(self, customer: ShardKey[str], amount: int) -> None:
        with self.session() as session:
            session.get_one(Customer, customer).balance += amount

    @aegis.query
    def tables(self) -> dict[str, list[tuple]]:
        return {name: self.db.execute(f"select * from {name}").fetchall() for name in Base.metadata.tables}
