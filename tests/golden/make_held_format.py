"""Record clusters of 0.10.0 that release 0.11.0 holds at entry format 15; see archives.py and power_cuts.py.

    RELEASE/.venv/bin/python -m tests.golden.make_held_format tests/golden EARLIER/src

RELEASE is 0.11.0, and EARLIER is a checkout of 0.10.0, which founds each cluster with two shards and no `shard_by`.
0.11.0 then runs it with the declaration, logs some commands, and makes a backup. The engines of n2 and n3 lack those
commands.

| Hold | Cause |
| --- | --- |
| ids | Both shards have counted their ids from 1. The second is ahead, so the first would repeat its ids. |
| unequal | The shared table `plans` has another row in each shard. |
| misplaced | The first shard has a row whose key belongs to the second. |
| absent | The data follows the rules, but n3 hasn't run since 0.10.0. |
"""

import asyncio
import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import ClassVar

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, ShardKey, handles
from tests.golden.archives import NODES, record, write_answers
from tests.golden.power_cuts import PowerCut, Tables, tables_of

FIRST, SECOND = "ada", "eve"  # a key of each shard
STRAY = "stray"  # a key of the second shard
HOLDS = {  # with a part of the warning of 0.11.0
    "ids": "overlapping values of notes(id)",
    "unequal": "the shared table plans differs",
    "misplaced": "has a row of votes whose name isn't its key",
    "absent": "",
}
_CHECK_SECONDS = 8  # in which the leaders check their shards, and the format would rise


class Vote(Command[int], frozen=True, tag=1):
    name: ShardKey[str]


class AddNote(Command[int], frozen=True, tag=2):
    """Add a note, and return its id."""

    name: ShardKey[str]


class Script(Command[None], frozen=True, tag=3):
    sql: str


class Undeclared(SQLiteEngine):
    kind = "notes"
    schema = """
        create table votes (name text primary key, count integer);
        create table notes (id integer primary key autoincrement, name text, made text default current_timestamp);
        create table plans (name text primary key, price integer);
    """

    @handles(Vote)
    def vote(self, command):
        add = "insert into votes values (?, 1) on conflict do update set count = count + 1 returning count"
        return self.db.execute(add, [command.name]).fetchone()[0]

    @handles(AddNote)
    def add_note(self, command):
        return self.db.execute("insert into notes (name) values (?)", [command.name]).lastrowid

    @handles(Script)
    def script(self, command):
        self.db.executescript(command.sql)

    @handles(Tables)
    def tables(self, query):
        return tables_of(self.db)


class Notes(Undeclared):
    shard_by: ClassVar = {"votes": "name", "notes": "name", "plans": None}


async def write(db: aegis.Client, hold: str) -> None:
    for name in FIRST, SECOND, SECOND, SECOND:
        with suppress(*[aegis.CommandFailed] * (hold == "misplaced")):  # 0.11.0 refuses the first shard's commands
            await db.call(AddNote(name) if hold == "ids" else Vote(name))


async def found(directory: Path, hold: str) -> None:
    """Under 0.10.0: make a stopped cluster."""
    assert aegis.__version__ == "0.10.0"
    resolve_name("aegis_replication.storage.directory:DirectoryStorage").open.__kwdefaults__["segment_bytes"] = 2**16
    async with aegis.LocalCluster(3, directory=directory, state_machine=Undeclared, shards=2, timeout=30) as cluster:
        db = cluster.client()
        assert [await db.shard_of(name) for name in (FIRST, SECOND, STRAY)] == [2, 3, 3]
        for name in FIRST, SECOND:
            await db.call(Vote(name))
        await write(db, hold)
        for shard in 2, 3:
            price = shard if hold == "unequal" else 5
            await db.call(Script(f"insert into plans values ('basic', {price})"), shard=shard)
        if hold == "misplaced":
            await db.call(Script(f"insert into votes values ('{STRAY}', 7)"), shard=2)
        await asyncio.sleep(1)  # for the followers


async def fill_case(path: Path, hold: str) -> None:
    with PowerCut(path) as cut:
        founding = [sys.executable, "-m", __spec__.name, "--found", cut.running, hold]
        await asyncio.to_thread(subprocess.run, founding, env=os.environ | {"PYTHONPATH": sys.argv[2]}, check=True)
        cluster, nodes = cut.cluster(3, Notes), NODES[:2] if hold == "absent" else NODES
        for name in nodes:
            await cluster.start(name)
        await (db := cluster.client()).query_all(Tables())
        await asyncio.sleep(_CHECK_SECONDS)
        await cut.lose_later_commits(*nodes[1:])
        await write(db, hold)
        write_answers(path, await db.query_all(Tables()))
        await db.backup(path.with_suffix(".backup"))
        await cut.strike()
        reports = [node.status_report() for node in cluster.nodes.values()]
        await cluster.close()
    assert {replica.format for report in reports for replica in report.groups.values()} == {15}
    assert HOLDS[hold] in str([report.warnings for report in reports])


async def fill(root: Path) -> None:
    for hold in HOLDS:
        await fill_case(root / hold, hold)


if __name__ == "__main__":
    if sys.argv[1] == "--found":
        asyncio.run(found(Path(sys.argv[2]), sys.argv[3]))
    else:
        record(held_format=fill)
