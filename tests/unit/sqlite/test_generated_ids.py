"""With `shard_by`, the ids that AUTOINCREMENT generates never repeat in another shard."""

import asyncio
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication._server.offline.recovering_shards import plan_recovery, recover_shards
from aegis_replication.sqlite import _replaying
from tests.support.sqlite_clusters import _engines_in_virtual_time, command, in_virtual_time, query, running  # noqa: F401
from tests.support.sqlite_rules import NAMES, declared, declaring, fill, keyed, refusal, rows, script, split_all
from tests.support.tally_clusters import until
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

ORDERS = "create table orders (id integer primary key autoincrement, who text)"
SHARD_BY = {"orders": "who", "archive": "who"}
PLACE = "insert into orders (who) values (?1) returning id"
FRESH = "create table {} (id integer primary key autoincrement, who text, more)"
SWAP = "drop table orders; alter table fresh rename to orders"
COPY = "insert into {} (id, who) select {}, who from orders"


async def place(db, sql=PLACE):
    return [row[0][0] for row in await fill(db, sql)]


@pytest.mark.long
@in_virtual_time
async def test_ids_stay_unique_across_splits_and_deletions():
    async with declared(ORDERS, SHARD_BY, size=3) as db:
        ids = await place(db)
        for _ in range(2):
            await split_all(db)
            ids += await place(db)
            await db.call_all(command("delete from orders"))
            ids += await place(db)

    assert ids[: len(NAMES)] == [*range(1, len(NAMES) + 1)]
    assert len({*ids}) == len(ids)


@pytest.mark.long
@in_virtual_time
async def test_abandoned_shard_does_not_repeat_the_ids_that_it_has_split_off(tmp_path):
    engine, shards = declaring(ORDERS, SHARD_BY), aegis.Sharding("range", 1, 1)
    async with aegis.LocalCluster(2, directory=tmp_path, state_machine=engine, shards=shards, seed=1) as cluster:
        ids, [parent] = await place(db := cluster.client()), await db.shard_map()
        await aegis.Cluster(db).split(parent.id, at=NAMES[8])
        await aegis.Cluster(db).rebalance()
        await until(lambda: all(len(node.groups.replicas) == 2 for node in cluster.nodes.values()))
        [survivor] = [tmp_path / each.voters[0] for each in await db.shard_map() if each.id != parent.id]
    assert plan_recovery([survivor]).shards("missing") == [parent.id]

    recover_shards([survivor], now_ms=1, random=Random(1), abandon=[parent.id])

    async with aegis.open(survivor, node_id=survivor.name, state_machine=engine) as db:
        ids += await place(db)
    assert len({*ids}) == len(ids)
    assert max(ids) < 2**53


@pytest.mark.parametrize("last", [2**32 - 2, 3 * 2**32 + 5], ids=["end of a block", "block of another shard"])
@in_virtual_time
async def test_shard_continues_in_its_own_next_block(last):
    schema = f"{ORDERS}; insert into orders values ({last}, 'a'); delete from orders"
    async with declared(schema, SHARD_BY) as db:
        ids = await place(db)
        await split_all(db)
        ids += await place(db)

    assert len({*ids}) == len(ids)
    assert last < min(ids) <= max(ids) < 2**53
    assert {each // 2**32 % 2**17 for each in ids[: len(NAMES)]} == {0}


@pytest.mark.parametrize(
    "sql",
    [
        "insert into orders values (2, ?1)",
        "insert into orders values (-1, ?1)",
        "insert into orders values (0, ?1)",
        "insert into orders (rowid, who) values (2, ?1)",
        "update orders set id = 2 where who = ?1",
        "delete from sqlite_sequence",
    ],
)
@in_virtual_time
async def test_command_cannot_choose_a_generated_id(sql):
    async with declared(ORDERS, SHARD_BY) as db:
        await db.call(keyed("a", "replace into orders values (null, ?1)"))

        await refusal("ForeignRead" if "sequence" in sql else "RepeatingId", db.call(keyed("a", sql)))
        await refusal("RepeatingId", db.call_all(command(sql.replace("?1", "'a'"))))

        assert await rows(db, "select * from orders") == [(1, "a")]


@pytest.mark.parametrize(
    "sql",
    [
        "insert into orders values ({}, ?1, 'new') on conflict (id) do update set more = excluded.more",
        "replace into orders values ({}, ?1, 'new')",
    ],
)
@pytest.mark.long
@in_virtual_time
async def test_upsert_may_give_only_the_id_of_a_row_of_its_key(sql):
    async with declared(FRESH.format("orders"), SHARD_BY) as db:
        ids = await place(db)
        await refusal("RepeatingId", db.call(keyed("a", "replace into orders values (2, ?1, '')")))
        await refusal("RepeatingId", db.call(keyed("a", sql.format(99))))
        await split_all(db)

        for name, number in zip(NAMES, ids, strict=True):
            await db.call(keyed(name, sql.format(number)))

        assert {*await rows(db, "select * from orders")} == {(*each, "new") for each in zip(ids, NAMES, strict=True)}


@in_virtual_time
async def test_ids_in_unique_per_shard_may_be_chosen():
    async with declared(ORDERS, SHARD_BY, unique_per_shard=["orders(id)"]) as db:
        await db.call(keyed("a", "insert into orders values (7, ?1)"))


@pytest.mark.parametrize(
    ("table", "migration"),
    [
        ("orders", f"{FRESH.format('fresh')}; {COPY.format('fresh', 'id')}; {SWAP}"),
        ("archive", f"{FRESH.format('archive')}; {COPY.format('archive', 'id')}"),
        ("archive", f"{FRESH.format('archive')}; {COPY.format('archive', 'null')}"),
    ],
    ids=["rebuild", "copy", "generated"],
)
@in_virtual_time
async def test_ids_stay_unique_after_a_migration_has_filled_a_new_table(table, migration):
    async with declared(ORDERS, SHARD_BY) as db:
        await place(db)
        await split_all(db)
        first = min(await db.shard_map(), key=lambda shard: shard.id)
        await db.call(command("delete from orders"), shard=first)

        await db.call_all(script(migration))
        await place(db, PLACE.replace("orders", table))

        ids = await rows(db, f"select id from {table}")
        assert len({*ids}) == len(ids) > len(NAMES)


@pytest.mark.parametrize("shards", [1, 2])
@pytest.mark.parametrize(
    "migration",
    [
        f"{FRESH.format('fresh')}; {COPY.format('fresh', 'id + 100')}; {SWAP}",
        f"{FRESH.format('archive')}; {COPY.format('archive', '100 + row_number() over ()')}",
    ],
    ids=["rebuild", "copy"],
)
@in_virtual_time
async def test_migration_cannot_invent_ids(shards, migration):
    async with declared(ORDERS, SHARD_BY, shards=shards) as db:
        await place(db)

        await refusal("RepeatingId", db.call_all(script(migration)))


@pytest.mark.parametrize("is_transaction", [False, True])
@in_virtual_time
async def test_counter_moves_once_for_all_commands_of_an_entry(monkeypatch, is_transaction):
    builds = iter(range(100))
    monkeypatch.setattr(_replaying, "_platform", lambda: (next(builds),))  # so each replica verifies the checksums
    commands = [keyed("a", sql) for sql in ("insert into archive values (?1)", PLACE) * 2]
    schema = f"{ORDERS}; create table archive (who); insert into orders values ({2**32 - 1}, 'a')"
    async with declared(schema, SHARD_BY, size=3) as db:
        await db.call(keyed("a", "select 1"))

        if is_transaction:
            transaction = await aegis.TransactionCoordinator(db).begin()
            for each in commands:
                await transaction.execute(each)
            await transaction.commit()
        else:
            await asyncio.gather(*map(db.call, commands))

        assert await rows(db, "select * from archive") == [("a",)] * 2
        assert await rows(db, f"select id - {2**49} from orders where id > {2**32}") == [(1,), (2,)]
