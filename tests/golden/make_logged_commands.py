"""Record logs of entry format 15 that hold the commands of an SQLiteEngine; see archives.py and power_cuts.py.

    RELEASE/.venv/bin/python -m tests.golden.make_logged_commands tests/golden

It needs release 0.11.0, the last that writes this format. Every replica runs the handlers of such commands, so the
tests use the engines below. No engine's files have any of a case's commands, and its client's session is still open.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import patch

import aegis_replication as aegis
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, ShardKey, handles
from tests.golden.archives import NODES, record, write_answers
from tests.golden.power_cuts import PowerCut, Tables, tables_of

FORMAT = 15
NAMES = [f"name {number}" for number in range(60)]

_CORE = "aegis_replication._core"


@dataclass
class Point:
    x: int


@dataclass
class Pixel(Point):
    color: str = "red"


class Script(Command[None], frozen=True, tag=1):
    sql: str


class Swallow(Command[None], frozen=True, tag=2):
    """Insert the result of `allocate`, and catch any error."""


class InsertAgain(Command[None], frozen=True, tag=3):
    """While a cursor reads the rows, undo a block for each. Then insert their number, negated."""


class Fill(Command[None], frozen=True, tag=4):
    """Insert a row, and fill a container of the engine."""


class Violate(Command[None], frozen=True, tag=5):
    """Insert a row, and fail with a text that differs between the replicas."""


class Draw(Command[Point], frozen=True, tag=6):
    """Insert a row, and return a result that its declared type can't hold."""


class Vote(Command[None], frozen=True, tag=7):
    names: list[ShardKey[str]]


class Logged(SQLiteEngine):
    kind = "logged"
    schema = "create table t (v unique)"

    def __init__(self) -> None:
        self.cache: list[int] = []

    def configure(self, db):
        db.create_function("allocate", 0, self.allocate)

    def allocate(self) -> int:
        return 1

    @handles(Script)
    def script(self, command):
        self.db.executescript(command.sql)

    @handles(Swallow)
    def swallow(self, command):
        with suppress(Exception):
            self.db.execute("insert into t values (allocate())")

    @handles(InsertAgain)
    def insert_again(self, command):
        count = 0
        for row in self.db.execute("select v from t"):
            count += 1
            with suppress(sqlite3.IntegrityError), self.db:
                self.db.execute("insert into t values (?)", row)
        self.db.execute("insert into t values (?)", [-count])

    @handles(Fill)
    def fill(self, command):
        self.db.execute("insert into t values (1)")
        self.cache.append(1)

    @handles(Violate)
    def violate(self, command):
        self.db.execute("insert into t values (1)")
        raise sqlite3.IntegrityError(f"in the words of {self.replica.node}")

    @handles(Draw)
    def draw(self, command):
        self.db.execute("insert into t values (1)")
        return Pixel(1)

    @handles(Tables)
    def tables(self, query):
        return tables_of(self.db)


class LoggedInShards(Logged):
    shard_by: ClassVar = {}
    local_tables = ("t",)


class Votes(Logged):
    schema = "create table votes (name text primary key, count integer)"
    shard_by: ClassVar = {"votes": "name"}

    @handles(Vote)
    def vote(self, command):
        add = "insert into votes values (?, 1) on conflict do update set count = count + 1"
        self.db.executemany(add, [(name,) for name in command.names])


LAYOUTS = {"whole": Logged, "shards": LoggedInShards}
_TABLE_CHANGE = Script("insert into t values (1), (2), (3)"), Script("create table other (v)"), InsertAgain()
_FAMILY = """
    create table Ämter (id integer primary key);
    create table staff (name text, office references Ämter on delete cascade);
    insert into Ämter values (1);
    insert into staff values ('ada', 1), ('bob', 1), ('without an office', null)"""

# The number of nodes, the engine and the commands of each directory.
CASES: dict[str, tuple[int, type[Logged], tuple[Any, ...]]] = {
    "caught-error": (3, Logged, (Swallow(),)),
    **{f"table-change-{layout}": (1, engine, _TABLE_CHANGE) for layout, engine in LAYOUTS.items()},
    "container": (1, Logged, (Fill(),)),
    **{f"violation-{layout}": (3, engine, (Violate(),)) for layout, engine in LAYOUTS.items()},
    "refused-result": (1, Logged, (Draw(),)),
    "dropped-parent": (1, Logged, (Script(_FAMILY), Script("drop table Ämter; insert into t values (1)"))),
}


@contextmanager
def as_the_previous_release() -> Iterator[None]:
    """Found shards in format 15, and split them by `Prune`, as only 0.10.0 does without these patches."""
    replacements = {
        f"{_CORE}.sharding.manager.FOUNDING_FORMAT": FORMAT,
        "aegis_replication._server.machines.FOUNDING_FORMAT": FORMAT,
        "aegis_replication._server.engines.adapter.SplittableAdapter.online": None,
        f"{_CORE}.engines.adoption.Adoption.obstacle": "",
        f"{_CORE}.engines.adoption.Adoption.format_obstacle": "",
        f"{_CORE}.engines.shards.recorded_pruning.logs_recordings": lambda replica: False,
        f"{_CORE}.replica.snapshots.Snapshots.make_due": lambda snapshots: None,  # which would shorten the log
    }
    with ExitStack() as stack:
        for target, replacement in replacements.items():
            stack.enter_context(patch(target, replacement))
        yield


async def fill_case(path: Path, size: int, engine: type[Logged], commands: tuple[Any, ...]) -> None:
    shards = None if engine.shard_by is None else 1
    with PowerCut(path) as cut:
        async with cut.cluster(size, engine, shards=shards, format_highest=FORMAT) as cluster:
            await (db := cluster.client()).query_all(Tables())
            await cut.lose_later_commits(*NODES)
            for command in commands:
                refusals = {Violate: [aegis.CommandFailed], Draw: [aegis.UnreadableResult]}.get(type(command), [])
                with suppress(*refusals):
                    await db.call_all(command)
                    assert not refusals, command
            await cut.strike()
            write_answers(path, await db.query_all(Tables()))


async def fill_split(path: Path) -> None:
    """Make a cluster whose logs hold a whole split, and a vote for each name before and after it."""
    with PowerCut(path) as cut:
        async with cut.cluster(3, Votes, shards=1, format_highest=FORMAT) as cluster:
            await (db := cluster.client()).query_all(Tables())
            await cut.lose_later_commits(*NODES)
            await db.call_batch(Vote(NAMES))
            with patch(f"{_CORE}.engines.shards.splitter.EngineSplitter._prune", return_value=False):
                await aegis.Cluster(db).split(2)
                await cut.lose_later_commits(*NODES)  # those of the new shard
            await db.query_all(Tables())  # which waits for the pruning
            await db.call_batch(Vote(NAMES))
            await cut.strike()
            write_answers(path, await db.query_all(Tables()))


async def fill(root: Path) -> None:
    with as_the_previous_release():
        for name, case in CASES.items():
            await fill_case(root / name, *case)
        await fill_split(root / "split")


if __name__ == "__main__":
    record(logged_commands=fill)
