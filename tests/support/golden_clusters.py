"""Starting the recorded nodes of an SQLiteEngine, and reading the database of each replica."""

import sqlite3
from collections import Counter
from contextlib import asynccontextmanager, closing

import aegis_replication as aegis
from tests.golden.power_cuts import tables_of
from tests.support.sqlite_clusters import alarm, until

TIMEOUT_SECONDS = 120  # of virtual time


@asynccontextmanager
async def started(path, engine, *nodes):
    """Yield the LocalCluster in `path` and its client. If `nodes` are given, only they run."""
    names = sorted(each.name for each in path.iterdir())
    cluster = aegis.LocalCluster(len(names), directory=path, state_machine=engine, seed=1, timeout=TIMEOUT_SECONDS)
    try:
        for name in nodes or names:
            await cluster.start(name)
        yield cluster, cluster.client()
    finally:
        await cluster.close()


@asynccontextmanager
async def restored(path, engine):
    """Restore the backup beside `path`, and yield a client of the new node."""
    target = path.with_name("restored")
    await aegis.restore(path.with_suffix(".backup"), target, cluster="new", ignore_clock=True)
    async with aegis.open(target, state_machine=engine, timeout=TIMEOUT_SECONDS) as db:
        yield db


async def tables_by_node(cluster, path):
    """Return `tables_of` each node's databases, by shard id, once all replicas have applied what is committed.

    It fails if a replica has got its state from another, which would hide a wrong replay.
    """

    def replicas():
        return [each for node in cluster.nodes.values() for each in node.status_report().replicas.items()]

    committed = Counter()
    for group, each in replicas():
        committed[group] = max(committed[group], each.committed_index)
    await until(lambda: all(each.applied_index >= committed[group] for group, each in replicas()))
    assert not alarm(cluster)
    assert not [*path.glob("*/machines/outvoted/*")]
    return {
        node: {int(file.parts[-3]): _read(file) for file in path.glob(f"{node}/machines/*/engine-state/engine.db")}
        for node in cluster.nodes
    }


def _read(file):
    with closing(sqlite3.connect(f"{file.as_uri()}?mode=ro", uri=True)) as db:
        return tables_of(db)
