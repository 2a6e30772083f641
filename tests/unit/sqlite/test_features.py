"""An SQLiteEngine works with the other features of storage engines."""

import asyncio
from contextlib import nullcontext

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, handles
from tests.support.sqlite_clusters import (
    _engines_in_virtual_time,  # noqa: F401
    command,
    in_virtual_time,
    query,
    running,
    scripted,
)
from tests.support.sqlite_votes import Count, Ranking, SplittableVotes, Vote, Votes
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

NAMES = [*"abcdefghijkl"]

with_and_without_shards = pytest.mark.parametrize("shards", [None, 2])


async def keys_of_two_shards(db):
    first, second = {await db.shard_of(name): name for name in NAMES}.values()
    return first, second


@in_virtual_time
async def test_local_tables_have_constraints_row_ids_and_the_rows_of_the_schema_in_each_shard_alone():
    schema = """
        create table users (id integer primary key, address unique);
        create table orders (user references users (address));
        insert into users (address) values ('admin');
    """
    register = command("insert into users (address) values ('ada') returning id")
    order = command("insert into orders values ('ada')")
    async with running(scripted(schema=schema, shard_by={}, local_tables=["users", "orders"]), shards=2) as (_, db):
        first, second = await db.shard_map()
        assert await db.call(register, shard=first) == [[2]]

        with pytest.raises(aegis.CommandFailed, match="UNIQUE"):
            await db.call(register, shard=first)
        with pytest.raises(aegis.CommandFailed, match="FOREIGN KEY"):
            await db.call(order, shard=second)
        assert await db.call(register, shard=second) == [[2]]
        assert await db.query_all(query("select * from users")) == [[[1, "admin"], [2, "ada"]]] * 2


@in_virtual_time
async def test_transaction_changes_both_shards_or_after_a_violated_constraint_neither():
    async def move(count):
        tx = await aegis.TransactionCoordinator(db).begin()
        await tx.execute(Vote(second, count))
        await tx.execute(Vote(first, -count))
        return await tx.commit()

    async with running(Votes, 3, shards=2) as (_, db):
        first, second = await keys_of_two_shards(db)
        await db.call(Vote(first, 5))

        assert await move(3) == [3, 2]
        with pytest.raises(aegis.CommandFailed, match="IntegrityError: CHECK"):
            await move(3)

        assert [await db.query(Count(name)) for name in (first, second)] == [2, 3]


@in_virtual_time
async def test_refused_habit_fails_its_transaction_and_halts_no_shard():
    async with running(shards=2) as (_, db):
        first, second = await db.shard_map()
        for habit in "commit", "insert or rollback into t values (1), (1)":
            tx = await aegis.TransactionCoordinator(db).begin()
            await tx.execute_on_shard(first, command("insert into t values (1)"))
            await tx.execute_on_shard(second, command(habit))

            with pytest.raises(aegis.InvalidCommand, match=r"omit COMMIT|replace ROLLBACK"):
                await tx.commit()

        assert await db.call_all(command("select * from t")) == [[], []]


@pytest.mark.parametrize("is_refused", [False, True], ids=["trial", "refusal"])
@in_virtual_time
async def test_undone_command_that_has_made_and_filled_a_full_text_table_halts_no_shard(is_refused):
    def add_search(engine):
        engine.db.executescript("""
            create virtual table docs using fts5(body); insert into docs values ('tea');
            create trigger unlist after delete on t begin delete from docs where body = old.v; end
        """)
        if is_refused:
            raise aegis.CommandFailed("Refused", "")

    async with running(shards=2) as (_, db):
        tx = await aegis.TransactionCoordinator(db).begin()
        for shard in await db.shard_map():
            await tx.execute_on_shard(shard, command(add_search))
        with pytest.raises(aegis.CommandFailed) if is_refused else nullcontext():
            await tx.commit()

        tables = await db.call_all(command("select count(*) from sqlite_schema where name = 'docs'"))

    assert tables == [[[int(not is_refused)]]] * 2


@with_and_without_shards
@in_virtual_time
async def test_waiting_query_sees_the_command_that_it_waits_for(shards):
    async with running(Votes, shards=shards) as (_, db):
        waiter = asyncio.create_task(db.query(Count("tea", at_least=2)))
        await db.call(Vote("tea"))
        await asyncio.sleep(0.1)
        assert not waiter.done()

        await db.call(Vote("tea"))

        assert await waiter == 2


@with_and_without_shards
@in_virtual_time
async def test_periodic_command_changes_the_tables(shards):
    class Tick(Command[None], frozen=True, tag=9):
        pass

    class Ticking(Votes):
        def __init__(self):
            self.periodic_commands = {Tick(): 0.1}

        @handles(Tick)
        def tick(self, command):
            if self.replica.owns("ticks"):
                self.vote(Vote("ticks"))

    async with running(Ticking, shards=shards) as (_, db):
        assert await db.query(Count("ticks", at_least=3)) >= 3


@with_and_without_shards
@in_virtual_time
async def test_restored_backup_has_the_rows_of_its_moment_and_takes_commands(shards, tmp_path):
    async with running(Votes, shards=shards) as (_, db):
        await asyncio.gather(*(db.call(Vote(name)) for name in NAMES))
        await db.backup(tmp_path / "backup")
        await db.call(Vote("a"))

    await aegis.restore(tmp_path / "backup", tmp_path / "new" / "n1", cluster="local", node_id="n1", same_cluster=True)

    async with running(Votes, shards=shards, directory=tmp_path / "new") as (_, db):
        assert [await db.call(Vote(name)) for name in NAMES] == [2] * len(NAMES)


@in_virtual_time
async def test_declared_engine_splits_by_its_size():
    names = [1000 * name for name in NAMES]
    shards = aegis.Sharding(shard_count=1, replication_factor=1, split_bytes=1000 * (len(names) - 1))
    async with running(SplittableVotes, shards=shards) as (_, db):
        await asyncio.gather(*(db.call(Vote(name)) for name in names))

        async with asyncio.timeout(120):
            while len(rankings := await db.query_all(Ranking())) == 1:  # noqa: ASYNC110
                await asyncio.sleep(1)

        assert all(rankings)
        assert sorted(row for each in rankings for row in each) == [(name, 1) for name in names]
