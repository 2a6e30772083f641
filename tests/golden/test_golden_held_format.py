"""A cluster that release 0.11.0 has held at entry format 15 opens whole, takes writes, and can be repaired."""

from ast import literal_eval

import pytest

from tests.golden.archives import read_answers, unpack
from tests.golden.make_held_format import FIRST, HOLDS, SECOND, STRAY, AddNote, Notes, Script, Vote
from tests.golden.power_cuts import Tables
from tests.support import variants
from tests.support.golden_clusters import restored, started, tables_by_node
from tests.support.sqlite_clusters import _engines_in_virtual_time, in_virtual_time  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

ARCHIVE = "held-format-0.11.0"
EACH_HOLD = pytest.mark.parametrize("hold", HOLDS)


async def read(db):
    """Return the rows of each shard's tables, as sets of tuples."""
    return [{name: {*map(literal_eval, rows)} for name, rows in each.items()} for each in await db.query_all(Tables())]


async def assert_whole_and_writable(db, hold, answers):
    """Check all rows, repair the fault, write to each shard, and check that nothing else has changed."""
    assert await db.query_all(Tables()) == answers
    expected = await read(db)

    if hold == "misplaced":
        await db.call_all(Script(f"delete from votes where name = '{STRAY}'"))
        expected[0]["votes"].remove((STRAY, 7))
    elif hold == "unequal":
        await db.call_all(Script("delete from plans; insert into plans values ('basic', 7)"))
        expected = [tables | {"plans": {("basic", 7)}} for tables in expected]
    counts = [await db.call(Vote(name)) for name in (FIRST, SECOND)]
    ids = [await db.call(AddNote(name)) for name in (FIRST, SECOND)]

    for old, new, name, count, id in zip(expected, await read(db), (FIRST, SECOND), counts, ids, strict=True):
        assert (old["votes"], new["votes"]) == ({(name, count - 1)}, {(name, count)})
        assert [row[:2] for row in new["notes"] ^ old["notes"]] == [(id, name)]
        assert new["plans"] == old["plans"]


@variants.quick("ids")
@EACH_HOLD
@in_virtual_time
async def test_held_cluster_continues_with_all_rows_on_each_node(hold, tmp_path):
    path = unpack(ARCHIVE, hold, tmp_path)
    first, last = ("n1", "n3") if hold == "absent" else ("n3", "n1")  # otherwise, only n1 has applied its whole log

    async with started(path, Notes, first, "n2") as (cluster, db):
        await assert_whole_and_writable(db, hold, read_answers(path))
        await cluster.start(last)

        expected = dict(zip((2, 3), await db.query_all(Tables()), strict=True))
        assert await tables_by_node(cluster, path) == dict.fromkeys(cluster.nodes, expected)


@variants.quick("unequal")
@EACH_HOLD
@in_virtual_time
async def test_backup_of_a_held_cluster_restores_all_rows(hold, tmp_path):
    path = unpack(ARCHIVE, hold, tmp_path)

    async with restored(path, Notes) as db:
        await assert_whole_and_writable(db, hold, read_answers(path))
