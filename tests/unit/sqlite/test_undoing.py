"""What a failure undoes within a handler of an SQLiteEngine, and what its caller is told."""

import sqlite3
from contextlib import closing, suppress

import pytest

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from tests.support.orm import Tag, Tags
from tests.support.sqlite_clusters import (
    _engines_in_virtual_time,  # noqa: F401
    command,
    in_virtual_time,
    query,
    running,
    scripted,
)
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

ADVICE = "its commit() was undone too, because a command is atomic: to keep such a write, return a result instead"
DENIED = aegis.CommandFailed("WrongPassword", "ada")


# --- commit() before an error ---


def with_sql(engine, *, commits):
    engine.db.execute("insert into tags values ('failed')")
    if commits:
        engine.db.commit()


def with_session(engine, *, commits):
    with engine.session() as session:
        session.add(Tag(name="failed"))
        if commits:
            session.commit()


@pytest.mark.parametrize("write", [with_sql, with_session])
@pytest.mark.parametrize("commits", [False, True])
@in_virtual_time
async def test_refusal_keeps_its_kind_and_mentions_only_an_explicit_commit(write, commits):
    def log_in(engine):
        write(engine, commits=commits)
        raise DENIED

    async with running(Tags) as (_, db):
        for _ in range(2):
            with pytest.raises(aegis.CommandFailed) as refused:
                await db.call(command(log_in))

        assert refused.value.kind == "WrongPassword"
        assert refused.value.message == (f"ada; {ADVICE} of raising" if commits else "ada")
        assert await db.query(query("select * from tags")) == []


@in_virtual_time
async def test_any_other_exception_after_a_commit_mentions_it():
    def log_in(engine):
        with_sql(engine, commits=True)
        raise PermissionError("ada")

    async with running(Tags) as (_, db):
        with pytest.raises(aegis.InvalidCommand) as refused:
            await db.call(command(log_in))

    assert f"PermissionError: ada; {ADVICE}" in str(refused.value)


@in_virtual_time
async def test_commit_without_a_write_or_in_an_earlier_command_is_not_mentioned():
    def log_in(engine):
        engine.db.execute("select * from tags").fetchall()
        engine.db.commit()
        raise DENIED

    async with running(Tags) as (_, db):
        await db.call(command(lambda engine: with_sql(engine, commits=True)))

        with pytest.raises(aegis.CommandFailed) as refused:
            await db.call(command(log_in))

    assert refused.value.message == "ada"


# --- calls through super() ---


class Pricing:
    def take(self, count):
        return 3 * count


class Stock(Pricing, SQLiteEngine):
    kind = "stock"
    schema = "create table stock (count int); insert into stock values (3)"

    @aegis.command
    def take(self, count: int) -> int:
        if self.db.execute("update stock set count = count - ? returning count", [count]).fetchall()[0][0] < 0:
            raise aegis.CommandFailed("SoldOut", "not enough")
        return super().take(count)

    @aegis.query
    def left(self) -> int:
        return self.db.execute("select count from stock").fetchone()[0]


class Shop(Stock):
    def take(self, count):
        try:
            return super().take(count)
        except aegis.CommandFailed:
            return 0


@in_virtual_time
async def test_handler_that_fails_is_undone_when_it_was_called_through_super():
    async with running(Shop, 3) as (_, db):
        shop = db.machine(Shop)

        assert [await shop.take(5), await shop.take(2)] == [0, 6]

        await db.transfer_leader()
        assert await shop.left() == 1
    assert Pricing().take(2) == 6


@pytest.mark.parametrize("wrap", [lambda cursor: cursor, lambda cursor: map(tuple, cursor)])
@in_virtual_time
async def test_handler_that_another_calls_may_return_unread_rows(wrap):
    class Adding(Stock):
        @aegis.command
        def add(self, count: int) -> list[tuple[int]]:
            return wrap(self.db.execute("insert into stock values (?) returning count", [count]))

    class Doubling(Adding):
        def add(self, count):
            return super().add(2 * count)

        @aegis.command
        def add_one(self) -> list[tuple[int]]:
            return self.add(1)

    async with running(Doubling) as (_, db):
        assert await db.machine(Doubling).add(2) == [(4,)]
        assert await db.machine(Doubling).add_one() == [(2,)]


# --- the node's savepoints ---


@pytest.mark.parametrize(
    "sql",
    ["release aegis_block", "RELEASE SAVEPOINT 'Aegis_Block';", "rollback to aegis_block", "savepoint aegis_trial"],
)
@in_virtual_time
async def test_statement_that_names_a_savepoint_of_the_node_is_refused(sql):
    def work(engine):
        engine.db.executescript(f"create table u (n); insert into t values (1); {sql}; insert into t values (2)")

    async with running(size=3) as (_, db):
        with pytest.raises(aegis.InvalidCommand, match="names that begin with aegis_ belong to the node"):
            await db.call(command(work))

        await db.call(command("insert into t values (3)"))
        await db.transfer_leader()
        assert await db.query(query("select * from t")) == [[3]]


# --- the row id after a refused insert ---

POSTS = "create table users (id integer primary key); create table posts (id integer primary key, by references users)"


@pytest.mark.parametrize(
    "insert",
    [
        lambda db: db.execute("insert into posts values (21, 404)"),
        lambda db: db.executemany("insert into posts values (?, ?)", [(20, 1), (21, 404)]),
        lambda db: db.executemany("insert into posts values (?, ?)", iter([(20, 1), (21, 404)])),
    ],
    ids=["single", "list", "iterator"],
)
@in_virtual_time
async def test_insert_that_a_foreign_key_refuses_leaves_the_last_row_id_as_in_plain_sqlite(insert):
    def post(db):
        db.execute("insert into users values (1)")
        db.execute("insert into posts values (10, 1)")
        with suppress(sqlite3.IntegrityError):
            insert(db)
        db.execute("update posts set id = 30 where id = last_insert_rowid()")
        return [[*row] for row in db.execute("select id from posts")]

    with closing(sqlite3.connect(":memory:")) as plain:
        plain.executescript(f"pragma foreign_keys = on; {POSTS}")
        expected = post(plain)
    async with running(scripted(schema=POSTS), 3) as (_, db):
        assert await db.call(command(lambda engine: post(engine.db))) == expected

        await db.transfer_leader()
        assert await db.query(query("select id from posts")) == expected
    assert [30] in expected
