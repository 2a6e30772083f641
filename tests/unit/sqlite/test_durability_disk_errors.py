"""SQLiteEngine when SQLite finds the disk full within a handler, which catches the error."""

import sqlite3

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import handles
from tests.support import variants
from tests.support.sqlite_notes import Names, Notes, Write
from tests.support.tally_clusters import until

LARGE = 200_000
INSERT = "insert into notes values (?, zeroblob(?))"


def execute(db, row):
    db.execute(INSERT, row)


def execute_many(db, row):
    db.executemany(INSERT, [row])


def execute_script(db, row):
    db.executescript("insert into notes values ('{}', zeroblob({}));".format(*row))


def in_a_savepoint(db, row):
    with db:
        db.execute(INSERT, row)


def then_refuse(db, row):
    try:
        db.execute(INSERT, row)
    except sqlite3.Error as error:
        raise aegis.CommandFailed("NotStored", "try again") from error


def then_write_less(db, row):
    try:
        db.execute(f"{INSERT} returning name", row).fetchall()
    except sqlite3.Error:
        db.execute(INSERT, ["instead", 0])


def careless(write, full_nodes):
    """Return an engine that ignores the errors of `write`. On `full_nodes`, it has no room for a large row."""

    class Careless(Notes):
        def configure(self, db):
            if self.replica.node in full_nodes:
                db.own("pragma max_page_count = 20")

        @handles(Write)
        def write(self, command):
            try:
                write(self.db, [command.name, command.size])
            except aegis.CommandFailed:
                raise
            except Exception:
                return

    return Careless


@pytest.mark.parametrize(
    "write", [execute, then_refuse, *variants.long(execute_many, execute_script, in_a_savepoint, then_write_less)]
)
async def test_a_full_follower_halts_and_applies_the_command_once_it_has_room(write):
    full_nodes = {"n3"}
    async with aegis.LocalCluster(3, state_machine=careless(write, full_nodes), timeout=30) as cluster:
        await (db := cluster.client()).transfer_leader("n1")
        node = cluster.nodes["n3"]

        await db.call(Write("large", LARGE))
        await db.call(Write("small"))

        await until(lambda: "as on a full disk. It resumes by itself" in node.status_report().home.repair)
        full_nodes.clear()
        await until(lambda: node.status_report().home.applied_index == node.status_report().home.last_index)
        await db.transfer_leader("n3")
        assert await db.query(Names()) == ["large", "small"]


@pytest.mark.parametrize("write", [execute, then_refuse])
async def test_a_full_leader_refuses_the_command_and_continues(write):
    async with aegis.LocalCluster(1, state_machine=careless(write, {"n1"}), timeout=30) as cluster:
        db = cluster.client()

        with pytest.raises(aegis.InvalidCommand, match="database or disk is full"):
            await db.call(Write("large", LARGE))

        await db.call(Write("small"))
        assert await db.query(Names()) == ["small"]
