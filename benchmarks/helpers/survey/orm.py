"""The handlers and migrations of an SQLAlchemyEngine, beside plain SQLAlchemy and Alembic."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from random import Random
from typing import Any

from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import StaticPool, create_engine
from sqlalchemy.orm import Session

from helpers.survey import inputs, orm_shop, shop
from helpers.survey.clusters import CALLS_IN_A_ROW, Cluster, cluster_of
from helpers.survey.orm_shop import OrmShop
from helpers.survey.plain_files import PlainFiles, plain_files
from helpers.survey.rows import Pair, Served, Subject, require_equal
from helpers.survey.typed_shop import ItemModel

CALLERS = {"beside": "a plain session", "sizes": (1, 32), "unit": "callers"}
OBJECTS = {"beside": "a plain session", "sizes": (20, 2000), "unit": "objects"}
REVISION = """
from alembic import op

revision, down_revision = {revision!r}, {previous!r}


def upgrade():
    with op.batch_alter_table("pairs") as table:
        table.alter_column("value", nullable={is_nullable})
"""


class Shops:
    """The shop on a cluster, and in plain files."""

    def __init__(self, cluster: Cluster, plain: PlainFiles) -> None:
        self.cluster, self.ours, self.plain = cluster, cluster.db.machine(OrmShop), plain
        self.engines = [
            create_engine("sqlite://", creator=lambda db=db: db, poolclass=StaticPool) for db in plain.connections
        ]
        self.revisions = count(1)

    def in_session(self, handler: Callable[..., Any], *arguments: Any) -> Any:
        """Run a handler in a plain session on one file, because a cluster runs it on one node."""
        with Session(self.engines[0]) as session, session.begin():
            return handler(session, *arguments)

    def in_sessions(self, callers: int, handler: Callable[..., Any], *arguments: Any) -> Served:
        """Return a side that runs a handler as often as so many concurrent callers do."""

        def run() -> None:
            for _ in range(callers * CALLS_IN_A_ROW):
                self.in_session(handler, *arguments)

        return Served(None, run, callers * CALLS_IN_A_ROW)

    def stock(self, random: Random, size: int) -> str:
        """Give a new shop some items, and return its name."""
        name, items = inputs.word(random), inputs.items(random, size)
        self.ours.insert(name, items)
        self.in_session(orm_shop.insert, name, items)
        return name


@contextmanager
def empty_shops() -> Iterator[Shops]:
    """Yield both shops, without rows."""
    with cluster_of(OrmShop) as cluster, plain_files(shop.SCHEMA) as plain:
        yield Shops(cluster, plain)


subject = Subject("orm", empty_shops)


@subject.row("ORM: change one object", **CALLERS)
def upsert(shops: Shops, callers: int, random: Random) -> Pair:
    name = inputs.word(random)
    yield (
        shops.cluster.concurrently(callers, lambda db: db.machine(OrmShop).add(name)),
        shops.in_sessions(callers, orm_shop.add, name),
    )
    require_equal(shops.ours.count(name), shops.in_session(orm_shop.count, name))


@subject.row("ORM: get one object", **CALLERS)
def get(shops: Shops, callers: int, random: Random) -> Pair:
    name = inputs.word(random)
    shops.ours.add(name)
    shops.in_session(orm_shop.add, name)
    yield (
        shops.cluster.concurrently(callers, lambda db: db.machine(OrmShop).count(name)),
        shops.in_sessions(callers, orm_shop.count, name),
    )
    require_equal(shops.ours.count(name), 1)


@subject.row("ORM: add objects", **OBJECTS)
def insert(shops: Shops, size: int, random: Random) -> Pair:
    name, items = inputs.word(random), inputs.items(random, size)
    yield (
        shops.cluster.serves(lambda: shops.ours.insert(name, items)),
        lambda: shops.in_session(orm_shop.insert, name, items),
    )
    require_equal(shops.ours.tuples(name), shops.in_session(orm_shop.tuples, name))


@subject.row("ORM: load objects", **OBJECTS)
def select(shops: Shops, size: int, random: Random) -> Pair:
    name = shops.stock(random, size)
    yield shops.cluster.serves(lambda: shops.ours.tuples(name)), lambda: shops.in_session(orm_shop.tuples, name)


@subject.row("ORM: return objects as Pydantic models", **OBJECTS)
def select_models(shops: Shops, size: int, random: Random) -> Pair:
    name = shops.stock(random, size)

    def validate(session: Session) -> list[ItemModel]:
        return [ItemModel.model_validate(item, from_attributes=True) for item in orm_shop.objects(session, name)]

    yield shops.cluster.serves(lambda: shops.ours.models(name)), lambda: shops.in_session(validate)


@subject.row("Rebuild a table", beside="Alembic, on three files", sizes=(1000, 100_000), unit="rows")
def rebuild(shops: Shops, size: int, random: Random) -> Pair:
    [(stored,)] = shops.plain.read(lambda db: db.execute("select count(*) from pairs"))
    for pairs in inputs.in_batches(inputs.values_by_key(random, size - stored), 8000):
        shops.cluster.db.call_batch(OrmShop.load.request(pairs))
        shops.plain.write(lambda db, pairs=pairs: shop.load(db, pairs))
    (versions := shops.cluster.directory / "versions").mkdir(exist_ok=True)
    plain_revisions = count(1)

    def upgrade() -> None:
        number = next(shops.revisions)
        previous = f"r{number - 1}" if number > 1 else None
        revision = REVISION.format(revision=f"r{number}", previous=previous, is_nullable=number % 2 == 0)
        (versions / f"r{number}.py").write_text(revision)
        shops.cluster.db.call_all(OrmShop.migrate.request(str(versions.parent)))

    def upgrade_plainly() -> None:
        is_nullable = next(plain_revisions) % 2 == 0
        for engine in shops.engines:
            with engine.begin() as db, Operations(MigrationContext.configure(db)).batch_alter_table("pairs") as table:
                table.alter_column("value", nullable=is_nullable)

    yield shops.cluster.serves(upgrade), upgrade_plainly
    checksums = shops.cluster.db.query_all(OrmShop.checksum.request("pairs"))
    require_equal(sum(checksums), shops.plain.read(lambda db: shop.checksum(db, "pairs")))
