"""The commands that an SQLiteEngine has logged in entry format 15 keep their outcome when their handlers run again."""

from collections import Counter

import pytest

from tests.golden.archives import NODES, read_answers, unpack
from tests.golden.make_logged_commands import LAYOUTS, NAMES, Logged, Script, Vote, Votes
from tests.golden.power_cuts import Tables
from tests.support.golden_clusters import started, tables_by_node
from tests.support.sqlite_clusters import (
    _engines_in_virtual_time,  # noqa: F401
    alarm,
    compare_often,
    in_virtual_time,
    until,
)
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_wall_clock import _wall_clock_in_virtual_time  # noqa: F401

ARCHIVE = "logged-commands-0.11.0"
EACH_LAYOUT = pytest.mark.parametrize("layout", LAYOUTS)


async def replayed(name, engine, tmp_path):
    """Return the tables of a sole node after its replay. They must be the recorded ones, and take a write."""
    path = unpack(ARCHIVE, name, tmp_path)
    async with started(path, engine) as (_, db):
        [tables] = await db.query_all(Tables())
        await db.call_all(Script("insert into t values (9)"))

        assert [tables] == read_answers(path)
        assert await db.query_all(Tables()) == [tables | {"t": [*tables["t"], "(9,)"]}]
    return tables


@in_virtual_time
async def test_replica_stops_instead_of_skipping_a_logged_statement_whose_local_error_is_caught(tmp_path, caplog):
    class Exhausted(Logged):
        def allocate(self):
            if self.replica.node == "n3":
                raise MemoryError  # like a disk's error, it befalls one replica
            return 1

    path = unpack(ARCHIVE, "caught-error", tmp_path)

    async with started(path, Exhausted, "n1", "n2") as (cluster, db):
        assert await db.query_all(Tables()) == read_answers(path)
        await cluster.start("n3")
        await until(lambda: "n3" not in cluster.nodes)
        await db.call(Script("insert into t values (9)"))

        assert "node=n3: stopped after a failure" in caplog.text
        assert "conflict" not in caplog.text  # SQLite has rolled back, as after one, but the handler is right
        assert (await db.query(Tables()))["t"] == ["(1,)", "(9,)"]


@EACH_LAYOUT
@in_virtual_time
async def test_logged_command_keeps_its_cursor_when_it_is_replayed_right_after_a_change_of_the_tables(layout, tmp_path):
    tables = await replayed(f"table-change-{layout}", LAYOUTS[layout], tmp_path)

    assert tables["t"] == ["(-3,)", "(1,)", "(2,)", "(3,)"]


@in_virtual_time
async def test_logged_command_that_fills_a_container_stays_applied(tmp_path):
    tables = await replayed("container", Logged, tmp_path)

    assert tables["t"] == ["(1,)"]


@in_virtual_time
async def test_logged_command_stays_applied_although_its_result_is_refused(tmp_path):
    tables = await replayed("refused-result", Logged, tmp_path)

    assert tables["t"] == ["(1,)"]


@in_virtual_time
async def test_logged_drop_of_a_parent_with_a_capital_outside_ascii_still_deletes_its_children(tmp_path):
    tables = await replayed("dropped-parent", Logged, tmp_path)

    assert ("Ämter" in tables, tables["staff"], tables["t"]) == (False, ["('without an office', None)"], ["(1,)"])


@EACH_LAYOUT
@in_virtual_time
async def test_replicas_that_word_a_logged_violation_differently_are_not_accused(layout, tmp_path, monkeypatch):
    compare_often(monkeypatch)
    refusing, rounds = set(), Counter()

    class Counted(LAYOUTS[layout]):
        def violate(self, command):
            refusing.add(self.replica.node)
            super().violate(command)

        def digest(self):
            rounds[self.replica.node] += len(refusing) == len(NODES)
            return super().digest()

    path = unpack(ARCHIVE, f"violation-{layout}", tmp_path)

    async with started(path, Counted) as (cluster, db):
        await until(lambda: all(rounds[name] >= 2 for name in NODES))  # so the first has had its verdict

        assert not alarm(cluster)
        assert await db.query_all(Tables()) == read_answers(path)
        await db.call_all(Script("insert into t values (1)"))


@in_virtual_time
async def test_each_replica_ends_a_logged_split_with_only_its_own_rows(tmp_path):
    path = unpack(ARCHIVE, "split", tmp_path)
    expected = dict(zip((2, 3), read_answers(path), strict=True))

    async with started(path, Votes) as (cluster, db):
        assert await db.query_all(Tables()) == read_answers(path)
        assert await tables_by_node(cluster, path) == dict.fromkeys(NODES, expected)
        await db.call_batch(Vote(NAMES))

        votes = [row for tables in await db.query_all(Tables()) for row in tables["votes"]]
        assert sorted(votes) == sorted(repr((name, 3)) for name in NAMES)
