"""The ordinary statements of SQLAlchemy's ORM name the key, so they pass the guard of reads."""

import pytest
from sqlalchemy import (
    ForeignKey,
    ForeignKeyConstraint,
    Index,
    UniqueConstraint,
    case,
    delete,
    false,
    func,
    select,
    update,
)
from sqlalchemy.dialects import sqlite
from sqlalchemy.orm import DeclarativeBase, Mapped, joinedload, mapped_column, relationship, selectinload, subqueryload
from sqlalchemy.schema import CreateIndex, CreateTable

from aegis_replication.contrib.sqlalchemy import SQLAlchemyEngine
from tests.support.keyed_sql import Read, Shard, Statements, Write, declared
from tests.support.orm import in_session


class Base(DeclarativeBase):
    pass


class Tenant(Base):
    __tablename__ = "tenants"
    name: Mapped[str] = mapped_column(primary_key=True)
    invoices: Mapped[list["Invoice"]] = relationship()


class Invoice(Base):
    __tablename__ = "invoices"
    __table_args__ = UniqueConstraint("tenant", "id"), {"sqlite_autoincrement": True}
    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str] = mapped_column(ForeignKey("tenants.name"))
    total: Mapped[int] = mapped_column(default=0)
    lines: Mapped[list["Line"]] = relationship(back_populates="invoice", cascade="all, delete-orphan")


class Line(Base):
    __tablename__ = "lines"
    __table_args__ = (
        ForeignKeyConstraint(["tenant", "invoice_id"], ["invoices.tenant", "invoices.id"]),
        Index("by_invoice", "tenant", "invoice_id"),
        {"sqlite_autoincrement": True},
    )
    id: Mapped[int] = mapped_column(primary_key=True)
    tenant: Mapped[str]
    invoice_id: Mapped[int]
    invoice: Mapped[Invoice] = relationship(back_populates="lines")


class Invoicing(Statements, SQLAlchemyEngine):
    pass


@pytest.fixture(scope="module")
def shard(tmp_path_factory):
    """Ann has the invoice 1 with a line, and 2 without. Bob has 3 and 4."""
    tables = Base.metadata.sorted_tables
    made = [*map(CreateTable, tables), *(CreateIndex(each) for table in tables for each in table.indexes)]
    schema = ";".join(str(each.compile(dialect=sqlite.dialect())) for each in made)
    kind = declared(schema, {"tenants": "name", "invoices": "tenant", "lines": "tenant"}, Invoicing)
    with Shard(tmp_path_factory.mktemp("invoices"), kind) as opened:
        for name in "ann", "bob":
            tenant = Tenant(name=name, invoices=[Invoice(tenant=name, lines=[Line()]), Invoice(tenant=name)])
            opened(Write(name, in_session(lambda session, tenant=tenant: session.add(tenant))))
        yield opened


def test_object_is_loaded_changed_refreshed_and_deleted_by_its_own_id(shard):
    def work(session):
        invoice, empty = session.get(Invoice, 1), session.get(Invoice, 2)
        invoice.total = empty.total = 5
        session.commit()
        session.refresh(invoice)
        found = invoice.total, [line.invoice.id for line in invoice.lines], len(empty.lines)
        session.delete(invoice)
        return found

    assert shard.outcome(Write("ann", in_session(work))) == (5, [1], 0)


@pytest.mark.parametrize("number", [3, 99])
def test_foreign_id_and_unknown_one_are_refused(shard, number):
    assert shard.outcome(Read("ann", in_session(lambda session: session.get(Invoice, number)))) == "ForeignRead"


@pytest.mark.parametrize(("name", "expected"), [("ann", [1, 0]), ("new", [])])
@pytest.mark.parametrize("load", [joinedload, selectinload, subqueryload])
def test_eager_loads_name_the_key(shard, load, name, expected):
    page = select(Invoice).where(Invoice.tenant == name).order_by(Invoice.id).limit(5).options(load(Invoice.lines))

    def count_lines(session):
        return [len(each.lines) for each in session.scalars(page).unique()]

    assert shard.outcome(Read(name, in_session(count_lines))) == expected


def test_tenant_without_rows_is_not_refused(shard):
    def work(session):
        own = Invoice.tenant == "new"
        return [
            session.get(Tenant, "new"),
            session.query(Invoice).filter_by(tenant="new").count(),
            session.scalar(select(select(Invoice).where(own).exists())),
            session.scalar(select(func.count()).select_from(Line).join(Line.invoice).where(own)),
            session.scalar(select(Invoice.id).where(own, Invoice.lines.any(), Invoice.id.in_([]))),
            session.execute(update(Invoice).where(own).values(total=1)).rowcount,
            session.execute(delete(Line).where(Line.invoice_id.in_(select(Invoice.id).where(own)))).rowcount,
        ]

    assert shard.outcome(Write("new", in_session(work))) == [None, 0, False, 0, None, 0, 0]


def test_usual_conditions_and_subqueries_name_the_key(shard):
    own, latest = Invoice.tenant == "ann", select(func.max(Invoice.id)).filter_by(tenant="ann").correlate(None)
    counts = select(Line.invoice_id, func.count().label("n")).group_by(Line.invoice_id).subquery()
    size = case((Invoice.total > 9, "large"), else_=case((Invoice.total > 0, "small"), else_="empty"))
    statements = [
        select(Invoice.id).where(own, false()),
        select(Invoice.id).where(Invoice.id == latest.scalar_subquery()),
        select(Invoice.id).where(own | (Invoice.id == 1)).order_by(Invoice.id),
        select(Invoice.id).where(own, Invoice.id.not_in(select(Line.invoice_id))),
        select(Line.id).where(Line.invoice.has(own)),
        select(counts.c.n).join_from(Invoice, counts, counts.c.invoice_id == Invoice.id).where(own),
        select(Tenant.name).outerjoin(Tenant.invoices).where(own).distinct(),
        select(size).where(own).distinct(),
    ]

    found = shard.outcome(Read("ann", in_session(lambda session: [session.scalars(each).all() for each in statements])))

    assert found == [[], [2], [1, 2], [2], [1], [1], ["ann"], ["empty"]]
