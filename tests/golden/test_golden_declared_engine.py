"""An SQLiteEngine with `shard_by` opens whole and takes writes, wherever release 0.11.0 has left its work."""

import asyncio
from ast import literal_eval

import pytest

import aegis_replication as aegis
from tests.golden.archives import read_answers, unpack
from tests.golden.make_declared_engine import CUSTOMERS, FIRST_SHARD, STAGES, Place, Script, Shop
from tests.golden.power_cuts import SCHEMA, Tables
from tests.support import variants
from tests.support.golden_clusters import TIMEOUT_SECONDS, restored, started, tables_by_node
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

ARCHIVE = "declared-engine-0.11.0"
IN_EACH_SHARD = SCHEMA, "items", "Ämter", "staff", "cursors"
EACH_STAGE = pytest.mark.parametrize("stage", STAGES)


class Verifying(Shop):
    """A collation makes a replica verify the checksum of each recording, as on another build of SQLite."""

    def configure(self, db):
        db.create_collation("unused", lambda first, second: 0)


def joined(shards):
    """Return the tables of the whole database, which no split changes."""
    whole = {name: sorted(row for tables in shards for row in tables[name]) for name in shards[0]}
    for name in whole.keys() & IN_EACH_SHARD:
        whole[name] = shards[0][name]
        assert all(tables[name] == whole[name] for tables in shards), f"{name} differs between the shards"
    return whole


async def read(db):
    return joined(await db.query_all(Tables()))


async def finish_split(db):
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while len(await db.shard_map()) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    await db.call_all(Script("delete from notes where 0"))  # which waits until each shard has only its own rows


async def assert_whole_and_writable(db, answers):
    """Check all rows, add an order for each customer, and check that the end of a split keeps them all."""
    expected = joined(answers)
    assert await read(db) == expected

    ids = await asyncio.gather(*(db.call(Place(customer, "later")) for customer in CUSTOMERS))
    written = await read(db)
    await finish_split(db)

    added = [literal_eval(row)[:3] for row in written["orders"] if row not in expected["orders"]]
    assert sorted(added) == sorted((id, customer, "later") for id, customer in zip(ids, CUSTOMERS, strict=True))
    assert len({literal_eval(row)[0] for row in written["orders"]}) == len(expected["orders"]) + len(CUSTOMERS)
    assert await read(db) == written


@variants.quick("unapplied")
@EACH_STAGE
@in_virtual_time
async def test_sole_node_continues_with_all_rows(stage, tmp_path):
    path = unpack(ARCHIVE, f"{stage}-1", tmp_path)

    async with started(path, Shop) as (_, db):
        await assert_whole_and_writable(db, read_answers(path))


@variants.quick("pruning")
@EACH_STAGE
@in_virtual_time
async def test_backup_restores_all_rows(stage, tmp_path):
    path = unpack(ARCHIVE, f"{stage}-1", tmp_path)

    async with restored(path, Shop) as db:
        if stage == "copying":  # a restore drops the order
            await aegis.Cluster(db).split(FIRST_SHARD, wait=False)
        await assert_whole_and_writable(db, read_answers(path))


@variants.quick("pruning-Shop")
@pytest.mark.parametrize("engine", [Shop, Verifying])
@EACH_STAGE
@in_virtual_time
async def test_replicas_that_replay_the_log_end_with_the_rows_of_one_that_had_applied_it(stage, engine, tmp_path):
    path = unpack(ARCHIVE, f"{stage}-3", tmp_path)

    async with started(path, engine, "n2", "n3") as (cluster, db):
        assert await read(db) == joined(read_answers(path))
        await cluster.start("n1")
        await assert_whole_and_writable(db, read_answers(path))

        expected = dict(zip((2, 3), await db.query_all(Tables()), strict=True))
        assert await tables_by_node(cluster, path) == dict.fromkeys(cluster.nodes, expected)
