"""With `shard_by`, a command writes only rows that every split leaves in the shard of their key."""

import sqlite3
from contextlib import suppress
from functools import partial

import pytest

import aegis_replication as aegis
from aegis_replication._server.engines.declarations import bound_handlers
from aegis_replication._tools.engine_check import rules
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.sqlite._tape import read_recording
from aegis_replication.storage_engine import ShardKey
from aegis_replication.testing import check_machine
from tests.support.sqlite_clusters import _engines_in_virtual_time, command, in_virtual_time, query, running  # noqa: F401
from tests.support.sqlite_rules import NAMES, declared, declaring, fill, keyed, refusal, rows, split_all
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

VOTES = "create table votes (name text primary key, count int)", {"votes": "name"}


@pytest.mark.parametrize("shards", [1, 4])
@in_virtual_time
async def test_command_with_a_key_cannot_write_a_row_of_another(shards):
    async with declared(*VOTES, shards=shards) as db:
        await fill(db, "insert into votes values (?1, 1)")

        for sql in (
            "insert into votes values (upper(?1), 1)",
            "insert into votes values (null, 1)",
            "update votes set name = 'z' where name = ?1",
            "update votes set count = 0",
            "delete from votes",
        ):
            assert " votes" in await refusal("MisplacedRow", db.call(keyed("a", sql)))

        assert await rows(db, "select * from votes") == [(name, 1) for name in NAMES]


@in_virtual_time
async def test_misplaced_row_is_refused_although_the_handler_has_undone_it():
    def try_another(engine, key):
        engine.db.execute("insert into votes values (?, 1)", [key])
        with suppress(sqlite3.Error), engine.db:
            engine.db.execute("insert into votes values ('other', 1), ('other', 2)")

    async with declared(*VOTES) as db:
        await refusal("MisplacedRow", db.call(keyed("a", try_another)))

        assert await rows(db, "select * from votes") == []


@pytest.mark.parametrize(("strategy", "is_allowed"), [("hash", True), ("range", False)])
@in_virtual_time
async def test_hash_tag_joins_keys_only_in_hash_shards(strategy, is_allowed):
    async with declared(*VOTES, shards=aegis.Sharding(strategy, shard_count=1, replication_factor=1)) as db:
        with suppress(aegis.CommandFailed):
            await db.call(keyed("{a}", "insert into votes values ('{a}/tea', 1)"))

        assert bool(await rows(db, "select * from votes")) == is_allowed


@pytest.mark.parametrize(
    ("kind", "key", "value", "is_allowed"),
    [
        ("integer", "7", "?1", True),
        ("integer", "007", "?1", False),
        ("text", "007", "?1", True),
        ("real", "7.0", "?1", False),
        ("", "7", "7.0", False),
        ("", "7", "x'37'", True),
    ],
)
@in_virtual_time
async def test_key_of_a_row_is_its_value_as_stored(kind, key, value, is_allowed):
    async with declared(f"create table t (k {kind})", {"t": "k"}) as db:
        with suppress(aegis.CommandFailed):
            await db.call(keyed(key, f"insert into t values ({value})"))

        assert bool(await rows(db, "select * from t")) == is_allowed


@in_virtual_time
async def test_rows_that_a_trigger_or_a_cascade_writes_are_checked():
    schema = """create table users (name text primary key); create table log (name text);
        create table notes (name text references users on update set null); create index i on notes (name);
        create trigger logged after insert on notes when new.rowid > 99 begin insert into log values ('all'); end"""
    async with declared(schema, dict.fromkeys(("users", "log", "notes"), "name")) as db:
        await fill(db, "insert into users values (?1)")
        await fill(db, "insert into notes values (?1)")

        for sql, table in (
            ("insert into notes (rowid, name) values (100, ?1)", "log"),
            ("update users set name = '{a}' where name = ?1", "notes"),
        ):
            assert f"row of {table}" in await refusal("MisplacedRow", db.call(keyed("a", sql)))


@in_virtual_time
async def test_key_is_checked_in_a_table_with_more_columns_than_a_function_takes():
    columns = ", ".join(f"c{number}" for number in range(250))
    async with declared(f"create table t ({columns}, k)", {"t": "k"}) as db:
        await db.call(keyed("b", "insert into t (k) values (?1)"))

        await refusal("MisplacedRow", db.call(keyed("b", "update t set k = 'c' where k = 'b'")))


@pytest.mark.parametrize(
    "sql",
    [
        "replace into orders values ('1', ?1)",
        "insert or replace into carts values (?1)",
        "replace into plain (rowid, who) values (1, ?1)",
    ],
)
@in_virtual_time
async def test_replace_is_refused_where_it_could_delete_a_row_of_another_key(sql):
    schema = """create table orders (id text primary key, who); create table carts (who); create table plain (who);
        create trigger ordered after insert on carts begin insert into orders values ('1', new.who); end"""
    shard_by = dict.fromkeys(("orders", "carts", "plain"), "who")
    async with declared(schema, shard_by, unique_per_shard=["orders(id)"]) as db:
        await db.call(keyed("ada", "insert into carts values (?1)"))
        await db.call(keyed("ada", "replace into plain values (?1)"))

        assert "could replace" in await refusal("MisplacedRow", db.call(keyed("bob", sql)))

        assert await rows(db, "select who from orders union all select who from plain") == [("ada",)] * 2


@in_virtual_time
async def test_command_without_keys_writes_only_rows_that_its_shard_owns():
    async with declared(*VOTES, shards=2) as db:
        await fill(db, "insert into votes values (?1, 1)")
        await db.call_all(command("update votes set count = 2"))

        with pytest.raises(aegis.PartlyApplied, match="MisplacedRow"):
            await db.call_all(command("insert into votes values ('new', 2)"))

        assert await rows(db, "select count from votes") == [(2,)] * (len(NAMES) + 1)


@in_virtual_time
async def test_command_with_a_key_may_only_insert_into_a_local_table():
    schema = """create table feed (n); create table t (k);
        create trigger trimmed after insert on t begin delete from feed; end"""
    async with declared(schema, {"t": "k"}, local_tables=["feed"]) as db:
        await db.call(keyed("a", "insert into feed values (1)"))

        assert "only insert" in await refusal("MisplacedRow", db.call(keyed("a", "insert into t values (?1)")))

        await split_all(db)
        assert await rows(db, "select * from feed") == [(1,), (1,)]
        await db.call(command("delete from feed"), shard=(await db.shard_map()).shard_for_key("a"))
        assert await rows(db, "select * from feed") == [(1,)]


def test_recording_has_the_same_checksum_with_and_without_a_declaration(tmp_path):
    def recording(name, shard_by):
        (directory := tmp_path / name).mkdir()
        engine = declaring(VOTES[0], shard_by)()
        engine.replica = ReplicaInfo(directory, "n1")
        handlers = bound_handlers(engine)
        engine.open(directory)
        try:
            with engine.dry_run():
                later = "update votes set count = 2 where name = ?1", "delete from votes where name = ?1"
                for sql in "insert into votes values (?1, 1)", *later:
                    request = keyed("a", sql)
                    _, changes = engine._aegis_writer.record(partial(handlers[type(request)], request))
                    yield read_recording(changes).header.total
        finally:
            engine.close()

    assert [*recording("declared", VOTES[1])] == [*recording("plain", None)]


class Votes(SQLiteEngine):
    kind = "votes"
    schema, shard_by = f"{VOTES[0]}; create table plans (title)", {**VOTES[1], "plans": None}

    @aegis.command
    def vote(self, name: ShardKey[str]) -> None:
        self.db.execute("insert into votes values (lower(?), 1) on conflict do update set count = count + 1", [name])

    @aegis.command
    def add_plan(self, title: str) -> None:
        self.db.execute("insert into plans values (?)", [title])

    @aegis.query
    def count(self, name: ShardKey[str]) -> list[tuple[int]]:
        return self.db.execute("select count from votes where name = ?", [name]).fetchall()


@pytest.mark.long
def test_check_machine_accepts_a_declared_engine_and_reports_a_refusal_by_the_rules(monkeypatch):
    monkeypatch.setattr(rules, "PAUSE_SECONDS", 0)
    commands, queries = [Votes.vote.request("tea"), Votes.add_plan.request("free")], [Votes.count.request("tea")]

    check_machine(Votes, commands, queries)

    with pytest.raises(AssertionError, match=r"refused by the rules of shard_by: .* whose name is b'tea'"):
        check_machine(Votes, [*commands, Votes.vote.request("Tea")], queries)


@pytest.mark.parametrize("shards", [1, 4])
@pytest.mark.parametrize("declared_as", ["text primary key", "integer primary key", "text unique on conflict ignore"])
@in_virtual_time
async def test_write_for_another_key_is_refused_although_a_conflict_skips_it(shards, declared_as):
    def catch(engine, key):
        with suppress(sqlite3.IntegrityError):
            engine.db.execute("insert into votes values ('2', 1)")

    async with declared(f"create table votes (name {declared_as}, count int)", VOTES[1], shards=shards) as db:
        for name in "1", "2", "1":
            await db.call(keyed(name, "insert or ignore into votes values (?1, 1)"))

        for work in (
            "insert or ignore into votes values ('2', 1)",
            "update or ignore votes set name = '2' where name = '1'",
            f"update or ignore votes set {'rowid' if 'integer' in declared_as else 'name'} = 2 where name = '1'",
            "insert into votes values ('2', 1) on conflict do nothing",
            "insert into votes values ('2', 1) on conflict do update set count = 2 where count is null",
            catch,
        ):
            await refusal("MisplacedRow", db.call(keyed("1", work)))
