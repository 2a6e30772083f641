"""Random requests with keys give the answers of plain SQLite, with and without splits, or are refused."""

import random
import sqlite3
from collections import Counter
from contextlib import closing

import pytest

import aegis_replication as aegis
from aegis_replication.sqlite._shards.read_plan import ReadPlan
from tests.support import variants
from tests.support.keyed_sql import Read, ReadAll, Shard, Write, WriteAll
from tests.support.random_sql import KEYS, RandomTables
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time, running  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

SHARDED = "lines", "orders", "users", '"log ""of"" k"'  # children first
REFUSED = "refused"


@pytest.mark.parametrize("seed", [0, *variants.long(*range(1, 5))])
def test_scanner_and_authorizer_agree_about_the_tables_of_random_statements(tmp_path, seed):
    tables, valid = RandomTables(random.Random(seed)), 0
    with Shard(tmp_path, tables.engine) as shard:
        shard(WriteAll("select 1"))
        db = shard.leader._SQLiteEngine__writer
        schema = shard.leader._aegis_rules.read_schema(db)

        for _, sql, _ in (tables.request() for _ in range(50 if seed == 0 else 400)):
            try:
                db.accesses_of(sql)
            except sqlite3.OperationalError:
                continue
            plan, valid = ReadPlan(db, schema, sql), valid + 1

            assert not plan.refusal, sql
            db.accesses_of(plan._rewriter.without_reads())  # otherwise only the names would have been compared
    assert valid > 40


class Plain(sqlite3.Connection):
    """Plain SQLite with the rows of all keys."""

    def answer(self, sql, values, *, only=None, commits=False):
        """Return the rows of a statement, perhaps on those of `only` one key; None if it is invalid."""
        self.execute("begin")
        try:
            for table in SHARDED if only else ():
                self.execute(f"delete from {table} where cast(k as text) != ?", [only])
            return [*map(list, self.execute(sql, values))]
        except sqlite3.OperationalError:
            return None
        finally:
            self.execute("commit" if commits else "rollback")


async def outcome_of(call):
    try:
        return await call
    except aegis.CommandFailed as refusal:
        return REFUSED if refusal.kind in ("ForeignRead", "MisplacedRow") else refusal


async def split_all(db):
    for shard in (shards := await db.shard_map()):
        if sum(shards.shard_for_key(key.encode()) == shard for key in KEYS) > 1:
            await aegis.Cluster(db).split(shard.id)


async def rows_of(db, table):
    return sorted(map(repr, (row for part in await db.query_all(ReadAll(f"select * from {table}")) for row in part)))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
@in_virtual_time
async def test_splits_change_no_answer_of_random_requests(seed):
    rng, counts = random.Random(seed), Counter()
    tables = RandomTables(rng)
    async with running(tables.engine, shards="auto") as (_, whole), running(tables.engine, shards="auto") as (_, split):
        with closing(Plain(":memory:", isolation_level=None)) as plain:
            plain.executescript(f"pragma foreign_keys = on; {tables.schema}")
            for key in KEYS:
                for sql in tables.rows_of(key):
                    plain.execute(sql, [key])
                    for db in whole, split:
                        await db.call(Write(key, sql))

            for number in range(300):
                if number in (20, 120):
                    await split_all(split)
                key, sql, values = tables.request()
                if (own := plain.answer(sql, values, only=key)) is None:
                    continue
                is_write = not sql.startswith(("select", "with"))
                request = (Write if is_write or rng.random() < 0.3 else Read)(key, sql, values)
                sends = [db.call if type(request) is Write else db.query for db in (whole, split)]

                if (answer := await outcome_of(sends[0](request))) != REFUSED:
                    assert answer == own == plain.answer(sql, values, commits=True), request
                    assert await outcome_of(sends[1](request)) == answer, request
                    counts["accepted"] += 1
                else:
                    assert is_write or await outcome_of(sends[1](request)) == REFUSED, request
                    counts["refused"] += 1

            for table in SHARDED:
                expected = sorted(map(repr, plain.answer(f"select * from {table}", [])))
                assert await rows_of(whole, table) == await rows_of(split, table) == expected
    print(counts)
    assert min(counts["accepted"], counts["refused"]) > 100
