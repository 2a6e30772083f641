"""The digest of an SQLiteEngine notices rows that differ, and nothing in which right replicas may differ."""

import sqlite3
from collections import Counter
from contextlib import suppress

import pytest

import aegis_replication as aegis
from tests.support.sqlite_clusters import (
    Scripted,
    _engines_in_virtual_time,  # noqa: F401
    alarm,
    command,
    compare_often,
    in_virtual_time,
    running,
    scripted,
    until,
)
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

SCHEMA = """
    create table t (v);
    create index by_value on t (v);
    create table "odd ""name" (v, a, b, primary key (b, a)) without rowid;
    create virtual table docs using fts5(body);
    insert into t with n(i) as (select 1 union all select i + 1 from n limit 600) select i from n;
    insert into "odd ""name" select v, v, -v from t;
    insert into docs values ('green tea');
"""
BLOBS = "insert into t values (zeroblob(1)), (zeroblob(200000));"


async def digests(*scripts):
    """Return the digest after each script, which runs on the first state."""

    def digest_after(engine, script):
        with suppress(KeyError), engine.db:
            engine.db.executescript(script)
            found.append(engine.digest())
            raise KeyError  # undoes the script

    found = []
    async with running(scripted(schema=SCHEMA)) as (_, db):
        await db.call(command(lambda e: (found.clear(), *(digest_after(e, each) for each in scripts))))
    return found


@in_virtual_time
async def test_digest_covers_the_names_of_the_schema_and_the_last_rows_of_each_table():
    scripts = (
        "",
        "update t set v = 0 where v = 101",
        "update t set v = '600' where v = 600",
        "update t set v = cast(x'ff' as text) where v = 600",
        'update "odd ""name" set v = 0 where a = 500',
        "update docs set body = 'black tea'",
        "drop index by_value",
        "create table empty (v)",
        "alter table t add other",
    )

    assert len({*await digests(*scripts)}) == len(scripts)


@pytest.mark.parametrize(
    "scripts",
    [
        ("", "update t set v = 0 where v = 100", 'update "odd ""name" set v = 0 where a = 501'),
        (BLOBS, f"{BLOBS} update t set v = 0 where v = zeroblob(1)"),
        ("", "alter table t add kind as (json_extract('{' || v, '$.kind'))"),
        (
            "",
            "insert into docs values ('x'); delete from docs where body = 'x'",
            "insert into docs(docs) values ('rebuild')",
        ),
        ("create table b (x, y)", "create table a (x); alter table a add y; alter table a rename to b"),
    ],
    ids=[
        "rows before the last 500",
        "rows beyond 128 KiB",
        "virtual column",
        "full-text index",
        "text of a definition",
    ],
)
@in_virtual_time
async def test_digest_leaves_out(scripts):
    first, *others = await digests(*scripts)

    assert others == [first] * (len(scripts) - 1)


@pytest.mark.parametrize("shards", [None, 1])
@in_virtual_time
async def test_replicas_that_word_a_violation_differently_are_not_accused(shards, monkeypatch):
    compare_often(monkeypatch)
    refusing, rounds = set(), Counter()

    class Counted(Scripted):
        def digest(self):
            rounds[self.replica.node] += len(refusing) == 3
            return super().digest()

    def violate(engine):
        refusing.add(engine.replica.node)
        raise sqlite3.IntegrityError(f"in the words of {engine.replica.node}")

    async with running(Counted, 3, shards=shards, format_highest=15) as (cluster, db):
        with pytest.raises(aegis.CommandFailed, match="IntegrityError: in the words of n"):
            await db.call(command(violate), key="a")

        await until(lambda: all(rounds[name] >= 2 for name in cluster.nodes))  # so the first has had its verdict

        assert not alarm(cluster)
