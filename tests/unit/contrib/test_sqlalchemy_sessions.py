"""A session of SQLAlchemyEngine keeps the rules of commands."""

import gc
import importlib
import sys
from contextlib import ExitStack, suppress

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy.orm import Session, sessionmaker

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, ShardKey, handles
from aegis_replication.testing import check_machine
from tests.support.orm import Empty, Tag, Tags, in_session
from tests.support.sqlite_clusters import _engines_in_virtual_time, command, declared, in_virtual_time, query  # noqa: F401
from tests.support.sqlite_recorded import deployment
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401


def write(function):
    return command(in_session(function))


def add(name):
    return write(lambda session: session.add(Tag(name=name)))


def commits_and_refuses(session):
    session.add(Tag(name="lost"))
    session.commit()
    raise aegis.CommandFailed("Refused", "")


@in_virtual_time
async def test_rollbacks_and_savepoints_of_a_session_leave_the_same_rows_on_all_replicas():
    def handler(session):
        session.add(Tag(name="b"))
        session.commit()
        session.add(Tag(name="lost"))
        session.flush()
        session.rollback()
        for name in "cad":
            with suppress(sa.exc.IntegrityError), session.begin_nested():
                session.add(Tag(name=name))

    async with deployment(Tags) as it:
        await it.db.call(add("a"))
        await it.db.call(write(handler))

        assert await it.rows("tags") == [(name,) for name in "abcd"]


@pytest.mark.long
@pytest.mark.parametrize(
    "invalidate",
    [
        Session.invalidate,
        lambda session: session.connection().connection.invalidate(),
        lambda session: (session.connection().detach(), session.invalidate()),
        lambda session: (session.connection().connection.close(), session.invalidate()),
    ],
    ids=["session", "connection of the pool", "after detach", "after close"],
)
@in_virtual_time
async def test_invalidated_session_leaves_none_of_its_uncommitted_rows(invalidate):
    def handler(engine):
        with suppress(sa.exc.SQLAlchemyError), engine.session() as session:
            session.add(Tag(name="lost"))
            session.flush()
            invalidate(session)

    async with deployment(Tags) as it:
        await it.db.call(command(handler))

        assert await it.rows("tags") == []


def opens_a_second_connection(session):
    session.add(Tag(name="lost"))
    with Session(session.bind.engine) as other:
        other.scalar(sa.select(1))


def opens_a_second_session(engine):
    with engine.session() as session, engine.session():
        session.add(Tag(name="lost"))


def returns(result):
    def handler(session):
        session.add(tag := Tag(name="lost"))
        return result(session, tag)

    return write(handler)


@pytest.mark.parametrize(
    ("call", "error", "text"),
    [
        (add("a"), aegis.CommandFailed, "IntegrityError: UNIQUE constraint failed: tags.name$"),
        (write(commits_and_refuses), aegis.CommandFailed, "Refused"),
        (write(opens_a_second_connection), aegis.InvalidCommand, "only one connection"),
        (command(opens_a_second_session), aegis.InvalidCommand, "a session is open"),
        (returns(lambda _, tag: tag), aegis.CommandFailed, "type Tag .* return plain values"),
        (returns(lambda session, _: session.execute(sa.select(Tag.name)).all()), aegis.CommandFailed, "type Row"),
    ],
    ids=["constraint", "refusal", "connection", "session", "model", "row"],
)
@in_virtual_time
async def test_failing_handler_changes_nothing(call, error, text):
    async with deployment(Tags, size=1) as it:
        await it.db.call(add("a"))

        with pytest.raises(error, match=text):
            await it.db.call(call)

        await it.db.call(add("b"))
        assert await it.rows("tags") == [("a",), ("b",)]


@in_virtual_time
async def test_session_that_is_left_open_cannot_undo_a_later_command():
    kept = [ExitStack()]

    def forgets(session):
        session.add(Tag(name="a"))
        session.flush()
        kept.clear()
        gc.collect(0)

    async with deployment(Tags, size=1) as it:
        with pytest.raises(aegis.InvalidCommand, match="left a session open"):
            await it.db.call(command(lambda engine: kept[0].enter_context(engine.session()).scalar(sa.select(1))))
        await it.db.call(write(forgets))

        assert await it.rows("tags") == [("a",)]


@in_virtual_time
async def test_kept_session_is_closed_for_later_requests():
    kept = []
    async with deployment(Tags, size=1) as it:
        await it.db.call(write(kept.append))

        with pytest.raises(aegis.CommandFailed, match="permanently closed"):
            await it.db.query(query(lambda _: kept[0].get(Tag, "a")))


@in_virtual_time
async def test_request_before_the_first_upgrade_names_the_remedy():
    async with deployment(Empty, size=1) as it:
        with pytest.raises(aegis.CommandFailed, match=r"NoTables: no such table: tags; .* call_all"):
            await it.db.call(add("a"))

        await it.db.call(command("create table other (v)"))
        with pytest.raises(aegis.InvalidCommand, match="no such table: tags"):
            await it.db.call(add("a"))


class Hero(sqlmodel.SQLModel, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str


@in_virtual_time
async def test_session_class_can_be_that_of_sqlmodel():
    def handler(session):
        Hero.metadata.create_all(session.connection())
        session.add(Hero(name="ada"))
        return session.exec(sqlmodel.select(Hero)).one().model_dump()

    async with deployment(type("Heroes", (Empty,), {"session_class": sqlmodel.Session})) as it:
        assert await it.db.call(write(handler)) == {"id": 1, "name": "ada"}
        assert await it.rows("hero") == [(1, "ada")]


class AddAll(Command[None], frozen=True, tag=3):
    names: list[ShardKey[str]]


class Batches(Tags):
    @handles(AddAll)
    def add_all(self, command):
        with self.session() as session:
            session.add_all(Tag(name=name) for name in command.names)


@in_virtual_time
async def test_sessions_work_in_batches_transactions_and_backups(tmp_path):
    names = query(in_session(lambda session: session.scalars(sa.select(Tag.name)).all()))

    async def commit(db, added):
        tx = await aegis.TransactionCoordinator(db).begin()
        for name in added:
            await tx.execute(AddAll([name]))
        await tx.commit()

    async with deployment(Batches, size=1, shards=2) as it:
        await it.db.call_batch(AddAll([*"abcd"]))
        await commit(it.db, "efgh")
        with pytest.raises(aegis.CommandFailed, match="IntegrityError"):
            await commit(it.db, "wxyza")
        await it.db.backup(tmp_path / "backup")

    await aegis.restore(tmp_path / "backup", tmp_path / "restored", cluster="restored")
    async with aegis.open(tmp_path / "restored", cluster="restored", state_machine=declared(Batches)) as db:
        assert sorted(name for part in await db.query_all(names) for name in part) == [*"abcdefgh"]


def test_check_machine_accepts_the_base():
    names = query(in_session(lambda session: session.scalars(sa.select(Tag.name)).all()))

    assert check_machine(Tags, [add("a"), add("b"), add("c"), write(commits_and_refuses)], [names]) is None


def test_import_without_the_extra_says_what_to_install(monkeypatch):
    monkeypatch.delitem(sys.modules, name := "aegis_replication.contrib.sqlalchemy")
    monkeypatch.setitem(sys.modules, "alembic.config", None)

    with pytest.raises(ImportError, match=r"install 'aegis-replication\[sqlalchemy\]'"):
        importlib.import_module(name)


@in_virtual_time
async def test_session_uses_the_shard_whatever_its_sessionmaker_binds():
    factory = sessionmaker(binds={Tag: sa.create_engine("sqlite://")})

    async with deployment(type("Bound", (Tags,), {"session_class": factory}), size=1) as it:
        await it.db.call(add("a"))

        assert await it.rows("tags") == [("a",)]


@pytest.mark.long
@in_virtual_time
async def test_session_whose_get_bind_chooses_another_database_is_refused():
    Tag.__table__.create(other := sa.create_engine("sqlite://", poolclass=sa.StaticPool))

    class Routing(Session):
        def get_bind(self, *args, **kwargs):
            return other if self.info.get("is_routed") else super().get_bind(*args, **kwargs)

    async with deployment(type("Routed", (Tags,), {"session_class": Routing}), size=1) as it:
        await it.db.call(add("a"))
        with pytest.raises(aegis.InvalidCommand, match="chooses another database"):
            await it.db.call(write(lambda session: session.info.update(is_routed=True) or session.add(Tag(name="b"))))

        assert await it.rows("tags") == [("a",)]
    with other.connect() as connection:
        assert not connection.execute(sa.select(Tag.name)).all()
    other.dispose()


@pytest.mark.long
@pytest.mark.parametrize("is_made_for_it", [True, False])
@in_virtual_time
async def test_plain_session_that_is_bound_to_another_database_is_refused(is_made_for_it):
    Tag.__table__.create(other := sa.create_engine("sqlite://", poolclass=sa.StaticPool))
    members = {"session_class": staticmethod(lambda **_: Session(other))} if is_made_for_it else {}

    def add_there(session):
        session.bind_mapper(Tag, other)
        session.add(Tag(name="a"))

    async with deployment(type("Bound", (Tags,), members), size=1) as it:
        with pytest.raises(aegis.InvalidCommand, match="chooses another database"):
            await it.db.call(add("a") if is_made_for_it else write(add_there))

    with other.connect() as connection:
        assert not connection.execute(sa.select(Tag.name)).all()
    other.dispose()


@in_virtual_time
async def test_reflection_omits_the_tables_of_the_node():
    async with deployment(Tags, size=1) as it:
        assert await it.db.call(write(lambda session: sa.inspect(session.bind).get_table_names())) == ["tags"]


@pytest.mark.long
@in_virtual_time
async def test_command_can_ask_for_the_names_of_the_schemas():
    async with deployment(Tags, size=1) as it:
        assert await it.db.call(write(lambda session: sa.inspect(session.bind).get_schema_names())) == ["main"]
