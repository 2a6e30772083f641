"""An SQLiteEngine with `shard_by` whose handlers run any statement or function, with or without keys."""

from contextlib import asynccontextmanager
from typing import Any

import pytest

import aegis_replication as aegis
from aegis_replication.storage_engine import Command, ShardKey, handles
from tests.support.sqlite_clusters import _FUNCTIONS, Scripted, command, query, running

NAMES = [*"abcdefghijklmnop"]


class DoFor(Command[Any], frozen=True, tag=3):
    key: ShardKey[str]
    function: int


class Keyed(Scripted):
    @handles(DoFor)
    def do_for(self, command):
        return _FUNCTIONS[command.function](self, command.key)


def keyed(key, work):
    """Return a command for `key` that calls a function with the engine and the key, or runs a statement with ?1."""
    run = work if callable(work) else lambda engine, key: engine.db.execute(work, [key] * ("?1" in work)).fetchall()
    return DoFor(key, command(run).function)


def script(sql):
    """Return a command without keys that runs several statements."""
    return command(lambda engine: engine.db.executescript(sql) and None)


def declaring(schema, shard_by, base=Keyed, **members):
    """Return an engine's class."""
    return type("Declared", (base,), {"schema": schema, "shard_by": shard_by, **members})


@asynccontextmanager
async def declared(schema, shard_by, *, shards=1, size=1, **members):
    """Yield a client of a new cluster."""
    async with running(declaring(schema, shard_by, **members), size, shards=shards) as (_, db):
        yield db


async def refusal(kind, call):
    """Return the message of a call, which must be refused with this kind."""
    with pytest.raises(aegis.CommandFailed) as refused:
        await call
    assert refused.value.kind == kind, refused.value
    return str(refused.value)


async def rows(db, sql):
    """Return the rows of all shards, sorted."""
    return sorted((tuple(row) for part in await db.query_all(query(sql)) for row in part), key=repr)


async def fill(db, sql):
    """Run a statement for each of NAMES."""
    return [await db.call(keyed(name, sql)) for name in NAMES]


async def split_all(db):
    """Split every shard."""
    for shard in await db.shard_map():
        await aegis.Cluster(db).split(shard.id)
