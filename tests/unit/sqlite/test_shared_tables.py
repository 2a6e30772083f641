"""With `shard_by`, every shard has the same rows in a shared table."""

import asyncio
from itertools import count

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.sqlite._shards import shared_tables
from aegis_replication.sqlite._shards.syntax import DEPTH_MAX
from tests.support.sqlite_clusters import _engines_in_virtual_time, command, in_virtual_time, query, running  # noqa: F401
from tests.support.sqlite_rules import NAMES, declared, declaring, fill, keyed, refusal, rows, script
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

SCHEMA = """create table rates (name text primary key, value); insert into rates values ('vat', '');
    create table users (name text primary key, rate references rates)"""
SHOP = SCHEMA, {"rates": None, "plans": None, "users": "name"}
FIRST = [("vat", "")]
ADD = "insert into rates values ('new', 1)"


async def shared_rows(db, table="rates"):
    """Return the rows of a shared table, which must be the same in all shards."""
    first, *others = await db.query_all(query(f"select * from {table} order by 1"))
    assert all(each == first for each in others)
    return [*map(tuple, first)]


@pytest.mark.parametrize("shards", [1, 2, 3])
@in_virtual_time
async def test_call_all_writes_a_shared_table_and_returns_the_result_of_each_shard(shards):
    def add(engine):
        engine.db.execute(ADD)
        return engine.replica.shard

    async with declared(*SHOP, shards=shards) as db:
        assert await db.call_all(command(add)) == [shard.id for shard in await db.shard_map()]

        assert await shared_rows(db) == [("new", 1), *FIRST]


@pytest.mark.long
@in_virtual_time
async def test_concurrent_calls_take_effect_in_one_order_even_during_a_split():
    async with declared(*SHOP, shards=3, size=3) as db:
        calls = [db.call_all(command(f"update rates set value = value || '{name}'")) for name in NAMES[:6]]

        await asyncio.gather(aegis.Cluster(db).split(2), *calls)

        assert sorted((await shared_rows(db))[0][1]) == NAMES[:6]


@pytest.mark.parametrize("shards", [1, 2])
@in_virtual_time
async def test_no_other_call_writes_a_shared_table(shards):
    async def in_transaction(targets):
        transaction = await aegis.TransactionCoordinator(db).begin()
        for shard in targets:
            await transaction.execute_on_shard(shard, command(ADD))
        await transaction.commit()

    async with declared(*SHOP, shards=shards) as db:
        every = [*await db.shard_map()]

        await refusal("MisplacedRow", db.call(keyed("a", ADD)))
        for sql in ADD, "alter table rates add column more", "create table plans (title)":
            await refusal("SharedTable", db.call(command(sql), shard=every[0]))
        await refusal("SharedTable", in_transaction(every[:1]))
        await refusal("SharedTable", in_transaction(every))

        assert await shared_rows(db) == FIRST


@in_virtual_time
async def test_periodic_command_writes_no_shared_table():
    ran = asyncio.Event()

    def add(engine):
        engine.db.execute(ADD)
        ran.set()

    async with declared(*SHOP, periodic_commands={command(add): 1}) as db:
        await ran.wait()
        await db.call(keyed("a", "select 1"))  # which follows it in the log

        assert await shared_rows(db) == FIRST


NUMBERS = count()


@pytest.mark.parametrize("shards", [1, 3])
@pytest.mark.parametrize(
    "varying",
    [
        command(lambda engine: engine.db.execute("update rates set value = ?", [next(NUMBERS)]).rowcount),
        command("update rates set value = date('now')"),
        command("update rates set value = (select count(*) from users)"),
        script("create table plans as select name from users"),
        script("alter table rates add column more; update rates set more = (select min(name) from users)"),
    ],
    ids=["random", "date", "sharded rows", "new table", "migration"],
)
@in_virtual_time
async def test_rows_that_would_differ_are_refused_with_any_number_of_shards(shards, varying):
    async with declared(*SHOP, shards=shards) as db:
        await fill(db, "insert into users values (?1, null)")

        await refusal("VaryingRow", db.call_all(varying))

        assert await shared_rows(db) == FIRST


@pytest.mark.parametrize("small_rows", [0, 1000], ids=["large", "small"])
@pytest.mark.parametrize("odd_shard", [2, 3, 4])
@in_virtual_time
async def test_commit_is_refused_if_any_shard_disagrees(monkeypatch, small_rows, odd_shard):
    """Each shard agrees with itself, as when one leader's clock is past midnight."""
    monkeypatch.setattr(shared_tables, "_SMALL_ROWS", small_rows)

    def write(engine):
        engine.db.execute("update rates set value = ?", [engine.replica.shard == odd_shard])

    def undo(engine):
        engine.db.executescript(f"savepoint s; {ADD}; {'rollback to s' * (engine.replica.shard == odd_shard)}")

    async with declared(*SHOP, shards=3) as db:
        for function in write, undo:
            assert "the shards would differ in rates" in await refusal("VaryingRow", db.call_all(command(function)))

        assert await shared_rows(db) == FIRST
        await db.call_all(command(ADD))


@in_virtual_time
async def test_deletion_that_one_shard_refuses_is_undone_in_all():
    async with declared(*SHOP, shards=3) as db:
        await db.call(keyed("a", "insert into users values (?1, 'vat')"))

        with pytest.raises(aegis.CommandFailed):
            await db.call_all(command("delete from rates"))

        assert await shared_rows(db) == FIRST


@pytest.mark.long
@in_virtual_time
async def test_migration_may_fill_a_shared_table_and_rebuild_a_sharded_one():
    migration = """create table plans (title); insert into plans values ('free');
        create table fresh (name text primary key); insert into fresh select name from users;
        drop table users; alter table fresh rename to users"""
    async with declared(*SHOP, shards=2, size=3) as db:
        await fill(db, "insert into users values (?1, null)")

        await db.call_all(script(migration))

        assert await shared_rows(db, "plans") == [("free",)]
        assert await rows(db, "select * from users") == [(name,) for name in NAMES]


class Shop(SQLiteEngine):
    kind = "shop"
    schema, shard_by = SHOP

    @aegis.command
    def add_rate(self, name: str) -> tuple[int, str]:
        return self.db.execute("insert into rates values (?, 0) returning rowid, name", [name]).fetchone()


def test_blocking_call_all_writes_a_shared_table_by_a_method(monkeypatch):
    monkeypatch.undo()  # a blocking database has its own loop, in real time
    with sync.open(state_machine=Shop, shards=2) as db:
        assert db.call_all(Shop.add_rate.request("new")) == [(2, "new")] * 2


@pytest.mark.parametrize("shards", [1, 2])
@in_virtual_time
async def test_only_a_user_who_may_write_changes_a_shared_table(shards):
    async with running(declaring(*SHOP), shards=shards) as (cluster, db):
        await db.add_user("root", "admin")
        reader, writer = [cluster.client(token=await db.add_user(role, role)) for role in ("read", "write")]

        with pytest.raises(aegis.PermissionDenied):
            await reader.call_all(command(ADD))
        await writer.call_all(command(ADD))

        assert await shared_rows(reader) == [("new", 1), *FIRST]


@in_virtual_time
async def test_command_may_remove_the_references_to_a_shared_row_and_then_that_row():
    async with declared(*SHOP, shards=2) as db:
        await fill(db, "insert into users values (?1, 'vat')")

        await db.call_all(script("update users set rate = null; delete from rates"))

        assert await shared_rows(db) == []


@in_virtual_time
async def test_declared_database_without_shards_follows_the_same_rules():
    versions = [declaring(SCHEMA, None), declaring(*SHOP)]
    async with running(aegis.PerReplica(lambda _: versions[0]())) as (cluster, db):
        await cluster.stop("n1")
        del versions[0]
        await cluster.start("n1")

        await refusal("MisplacedRow", db.call(keyed("a", "insert into users values ('b', null)")))
        await refusal("SharedTable", db.call(command(ADD)))
        await db.call_all(command(ADD))

        assert await db.query_all(query("select count(*) from rates")) == [[[2]]]


@in_virtual_time
async def test_statement_that_is_not_understood_may_write_only_sharded_tables():
    deep = f"1 {'= 1 ' * (DEPTH_MAX + 1)}"
    async with declared(*SHOP) as db:
        await db.call_all(command(f"delete from users where {deep}"))

        await refusal("VaryingRow", db.call_all(command(f"update rates set value = (select {deep} from users)")))
