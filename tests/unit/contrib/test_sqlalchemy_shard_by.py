"""SQLAlchemy's models declare their shard columns, and the declaration survives Alembic's revisions."""

from uuid import UUID

import pytest
import sqlmodel
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import aegis_replication as aegis
from tests.support.orm import Empty, add_revision, upgrade
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.sqlite_files import write
from tests.support.sqlite_rules import NAMES, Keyed, declaring, fill, keyed, refusal, rows, split_all
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


class Base(DeclarativeBase):
    pass


class Plan(Base):
    __tablename__ = "plans"
    title: Mapped[str] = mapped_column(primary_key=True)


class Card(Base):
    __tablename__ = "cards"
    holder: Mapped[UUID] = mapped_column("owner", primary_key=True)


class Pass(sqlmodel.SQLModel, table=True):
    __tablename__ = "passes"
    holder: UUID = sqlmodel.Field(primary_key=True)


class Models(Keyed, Empty):
    pass


def adding(model, holder=None):
    def add(engine, key):
        with engine.session() as session:
            session.add(model(holder=holder or UUID(key)))

    return add


@pytest.mark.parametrize("model", [Card, Pass])
@in_virtual_time
async def test_uuid_column_of_a_model_holds_the_key(model):
    schema = "create table cards (owner char(32) primary key); create table passes (holder char(32) primary key)"
    engine = declaring(f"{schema}; create table plans (title)", [model.holder, Plan], Models)
    keys, table = [str(UUID(int=number)) for number in range(8)], model.__tablename__
    async with running(engine) as (_, db):
        for key in keys:
            await db.call(keyed(key, adding(model)))

        await refusal("MisplacedRow", db.call(keyed(keys[0], adding(model, UUID(int=99)))))
        await refusal("MisplacedRow", db.call(keyed(keys[0], "insert into plans values ('free')")))
        await split_all(db)

        assert len(await rows(db, f"select * from {table}")) == len(keys)
        for key in keys:  # each row is in the shard of its key
            await refusal("IntegrityError", db.call(keyed(key, adding(model))))


@pytest.mark.parametrize(
    ("shard_by", "problem"),
    [(["cards"], "give the column"), ([Plan.title + "s"], "give the column"), ([Card.holder, Card], "a table twice")],
)
@in_virtual_time
async def test_list_with_anything_but_models_and_their_columns_is_refused(shard_by, problem):
    with pytest.raises(aegis.InvalidArgument, match=problem):
        async with running(declaring("", shard_by, Models)):
            pass


@pytest.mark.long
async def test_engine_with_shards_but_no_declaration_is_shown_the_form_with_models():
    with pytest.raises(aegis.ConfigError, match=r"(?s)needs shard_by.*shard_by = \[Order.customer, Plan\]"):
        async with aegis.open(state_machine=Models, shards=2):
            pass


@pytest.mark.long
async def test_proposed_declaration_omits_the_table_of_alembic(tmp_path):
    tables = "create table alembic_version (version_num text primary key); create table votes (name text primary key)"
    source = write(tmp_path / "app.db", tables)

    with pytest.raises(aegis.InvalidArgument, match=r'shard_by = {"votes": "name"}'):
        await aegis.restore(source, tmp_path / "data", cluster="new", state_machine=Models, shards=2)


TABLES = """
    op.execute("create table plans (title text primary key)")
    op.execute("insert into plans values ('free')")
    op.execute('''create table orders (id integer primary key autoincrement, who varchar, plan text references plans,
        unique (who, id))''')
    op.execute('''create table lines (who varchar, parent int,
        foreign key (who, parent) references orders (who, id) on delete cascade)''')
    op.execute("create index own on lines (who, parent)")
"""
REBUILDS = """
    with op.batch_alter_table("orders", recreate="always") as batch:
        batch.alter_column("who", new_column_name="buyer")
    with op.batch_alter_table("orders") as batch:
        batch.alter_column("plan", nullable=False)
    with op.batch_alter_table("plans", recreate="always") as batch:
        batch.add_column(sa.Column("cents", sa.Integer))
"""
SHARD_BY = {"plans": None, "orders": "who", "lines": "who"}
PLACE = "insert into orders values (null, ?1, 'free')"


@pytest.mark.long
@in_virtual_time
async def test_rebuilt_tables_keep_their_declaration_their_rows_and_unique_ids(tmp_path):
    add_revision(tmp_path, 1, TABLES)
    add_revision(tmp_path, 2, REBUILDS)
    async with running(declaring("", SHARD_BY, Models), 3) as (_, db):
        await db.call_all(upgrade(tmp_path, "r1"))
        await fill(db, PLACE)
        await fill(db, "insert into lines select who, id from orders where who = ?1")
        await split_all(db)

        assert await db.call_all(upgrade(tmp_path)) == [["r2"]] * 2

        await fill(db, PLACE)
        await refusal("MisplacedRow", db.call(keyed("a", PLACE.replace("?1", "'b'"))))
        await split_all(db)
        assert len({*await rows(db, "select id from orders")}) == 2 * len(NAMES)
        assert await rows(db, "select who from lines") == [(name,) for name in NAMES]


@pytest.mark.long
@in_virtual_time
async def test_one_upgrade_may_fill_a_table_and_rebuild_it(tmp_path):
    add_revision(tmp_path, 1, f"""{TABLES}\n    op.execute("insert into orders values (null, 'a', 'free')")""")
    add_revision(tmp_path, 2, REBUILDS)
    async with running(declaring("", SHARD_BY, Models)) as (_, db):
        await db.call_all(upgrade(tmp_path))

        assert await rows(db, "select id, buyer from orders") == [(1, "a")]


@in_virtual_time
async def test_revision_cannot_move_rows_to_other_keys_by_a_new_type(tmp_path):
    add_revision(tmp_path, 1, 'with op.batch_alter_table("t") as t:\n    t.alter_column("k", type_=sa.Integer)')
    async with running(declaring("create table t (k varchar)", {"t": "k"}, Models), shards=2) as (_, db):
        for number in range(20):
            await db.call(keyed(f"{number:03}", "insert into t values (?1)"))

        with pytest.raises(aegis.CommandFailed):
            await db.call_all(upgrade(tmp_path))

        assert {*await rows(db, "select typeof(k) from t")} == {("text",)}
