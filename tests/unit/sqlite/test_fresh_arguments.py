"""No two runs of a handler share an argument, so a handler may change its own."""

import asyncio
from typing import Any, ClassVar

import pytest

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import ShardKey
from aegis_replication.testing import check_machine
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.sqlite_rules import NAMES, split_all
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

runs = []  # what each run of a handler has found in its argument


class Notes(SQLiteEngine):
    kind = "notes"
    schema = """
        create table notes (id integer primary key autoincrement, owner text, tag text); create table tags (tag text)
    """
    shard_by: ClassVar = {"notes": "owner", "tags": None}

    @aegis.command
    def add(self, owner: ShardKey[str], note: dict[str, str]) -> int:
        runs.append(tag := note.pop("tag", None))
        assert self.db.execute("select last_insert_rowid()").fetchone() == (0,)
        return self.db.execute("insert into notes (owner, tag) values (?, ?)", [owner, tag]).lastrowid

    @aegis.command
    def offer(self, tags: list[str]) -> None:
        runs.append([*tags])
        while tags:
            self.db.execute("insert into tags values (?)", [tags.pop()])

    @aegis.command
    def refuse(self, owner: ShardKey[str]) -> None:
        raise aegis.CommandFailed("Refused", owner)

    @aegis.query
    def read(self, sql: str) -> list[Any]:
        return [value for (value,) in self.db.execute(sql)]


@pytest.fixture(autouse=True)
def _no_runs():
    runs.clear()


async def add(db, name, *, is_transaction):
    request = Notes.add.request(name, {"tag": "green"})
    if not is_transaction:
        return await db.call(request)
    await (transaction := await aegis.TransactionCoordinator(db).begin()).execute(request)
    return (await transaction.commit())[0]


@pytest.mark.parametrize("is_transaction", [False, True])
@in_virtual_time
async def test_first_generated_id_of_a_new_shard_takes_one_run_of_its_handler(is_transaction):
    async with running(Notes, shards=1) as (_, db):
        ids = [await add(db, name, is_transaction=False) for name in NAMES]
        await split_all(db)

        ids += [await add(db, name, is_transaction=is_transaction) for name in NAMES]

        stored = await db.query_all(Notes.read.request("select tag from notes"))
    assert runs == [tag for part in stored for tag in part] == ["green"] * 2 * len(NAMES)
    assert len({*ids}) == len(ids)
    assert max(ids) > 2**32


@in_virtual_time
async def test_counters_that_only_refused_commands_have_moved_are_moved_again():
    async with running(Notes, shards=2) as (_, db):
        for _ in range(3):
            await asyncio.gather(*(db.machine(Notes).refuse(name) for name in NAMES), return_exceptions=True)

        ids = [await add(db, name, is_transaction=False) for name in NAMES]

    assert len({*ids}) == len(ids)


@in_virtual_time
async def test_shard_leaves_its_block_before_a_command_can_exhaust_it():
    last = 2**32 - 2**28 - 3
    schema = f"{Notes.schema}; insert into notes values ({last}, 'a', ''); delete from notes"
    async with running(type("Notes", (Notes,), {"schema": schema}), shards=1) as (_, db):
        ids = [await add(db, "a", is_transaction=False) for _ in range(5)]

    assert ids == [last + 1, last + 2, last + 3, 2**49 + 1, 2**49 + 2]
    assert runs == ["green"] * 5


@in_virtual_time
async def test_table_without_ids_left_refuses_only_the_commands_that_generate_one():
    schema = f"{Notes.schema}; insert into notes values ({2**63 - 9}, 'a', ''); delete from notes"
    async with running(type("Notes", (Notes,), {"schema": schema}), shards=1) as (_, db):
        await db.call_all(Notes.offer.request(["hot"]))

        with pytest.raises(aegis.CommandFailed, match="no ids of its own left for notes"):
            await add(db, "a", is_transaction=False)


@pytest.mark.parametrize("shards", [1, 2])
@in_virtual_time
async def test_each_run_of_a_command_for_a_shared_table_gets_the_arguments_as_they_were_sent(shards):
    async with running(Notes, shards=shards) as (_, db):
        await db.call_all(Notes.offer.request(["hot", "green"]))

        assert await db.query_all(Notes.read.request("select tag from tags")) == [["green", "hot"]] * shards
    assert len(runs) > shards
    assert runs == [["hot", "green"]] * len(runs)


def test_check_of_an_engine_gives_each_run_its_own_arguments():
    commands = [Notes.offer.request(["hot"]), Notes.add.request("a", {"tag": "green"}), Notes.refuse.request("a")]

    check_machine(Notes, commands, [Notes.read.request("select tag from tags union all select tag from notes")])

    assert {*map(repr, runs)} == {"['hot']", "'green'"}
