"""Clusters of an SQLiteEngine in virtual time, and an engine whose handlers run any statement or function."""

import asyncio
import sqlite3
from contextlib import asynccontextmanager, closing
from functools import wraps
from types import new_class
from typing import Any, ClassVar

import pytest

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._core.replica import replica
from aegis_replication._core.replica.comparison import StateComparison
from aegis_replication._server.node import node
from aegis_replication.sqlite import SQLiteEngine
from aegis_replication.storage_engine import Command, Query, handles
from tests.support.inline_tasks import InlineTasks
from tests.support.virtual_time import run

_FUNCTIONS = []  # requests carry an index into this list, since the nodes share the test's process


class Do(Command[Any], frozen=True, tag=1):
    function: int


class Ask(Query[Any], frozen=True, tag=2):
    function: int


def _register(work):
    """Return the index of a function of the engine, or of one that returns the rows of a statement."""
    _FUNCTIONS.append(work if callable(work) else lambda engine: engine.db.execute(work).fetchall())
    return len(_FUNCTIONS) - 1


def command(work):
    return Do(_register(work))


def query(work):
    return Ask(_register(work))


def request_for(result):
    """Return a class of commands whose result has this type."""
    return new_class("Asked", (Command[result],))


class Scripted(SQLiteEngine):
    kind = "scripted"
    schema = "create table t (v unique)"
    with_shards: ClassVar[dict[str, Any]] = {"shard_by": {}, "local_tables": ["t"]}  # see `declared`

    @handles(Do)
    def do(self, command):
        return _FUNCTIONS[command.function](self)

    @handles(Ask)
    def ask(self, query):
        return _FUNCTIONS[query.function](self)


def scripted(**members):
    """Return a subclass of Scripted with these members."""
    return type("Scripted", (Scripted,), members)


def declared(engine):
    """Return a subclass with the declaration in `with_shards`, if the engine has only that. It would imply shards."""
    if not hasattr(engine, "with_shards") or engine.shard_by is not None:
        return engine
    return type(engine.__name__, (engine,), engine.with_shards)


def in_virtual_time(test):
    """Run an async test in virtual time. Its module imports the fixture below, and those of the two clocks."""
    return wraps(test)(lambda *arguments, **fixtures: run(test(*arguments, **fixtures)))


@pytest.fixture(autouse=True)
def _engines_in_virtual_time(monkeypatch, small_segments):
    """Run the engines' tasks on the loop."""
    monkeypatch.setattr(InlineTasks, "now_seconds", lambda tasks: clock.now_seconds())
    monkeypatch.setattr(node, "MachineThreads", InlineTasks)


def compare_often(monkeypatch):
    """Let later clusters compare their replicas ten times as often, which saves idle turns."""

    def frequent(raft, machine, every_ms, *more):
        return StateComparison(raft, machine, every_ms / 10, *more)

    monkeypatch.setattr(replica, "StateComparison", frequent)


@asynccontextmanager
async def running(engine=Scripted, size=1, **options):
    """Yield a cluster and its client. With shards, the engine is `declared`."""
    engine = declared(engine) if options.get("shards") else engine
    async with aegis.LocalCluster(size, state_machine=engine, seed=1, **options) as cluster:
        yield cluster, cluster.client()


async def until(is_reached):
    async with asyncio.timeout(60):
        while not is_reached():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


def statuses(cluster):
    return [each for member in cluster.nodes.values() for each in member.status_report().replicas.values()]


def alarm(cluster):
    """Return what the nodes say about replicas that differ, or ""."""
    return max(each.states_differ for each in statuses(cluster))


def tables_in(path):
    """Return the rows of each table of the engine's own, as another program reads them from its file."""
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
        names = db.execute("select name from sqlite_schema where type = 'table' and name not glob 'aegis_*'").fetchall()
        return {name: db.execute(f"select * from {name}").fetchall() for (name,) in names}
