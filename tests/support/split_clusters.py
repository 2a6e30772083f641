"""Clusters with one filled shard of a ledger, which a test splits."""

from contextlib import asynccontextmanager

import aegis_replication as aegis
from aegis_replication._core.engines.shards.splitter import EngineSplitter
from tests.support.splitting import NAMES, Deposit, DurableLedger, Fill
from tests.support.storage_engines import Controls
from tests.support.tally_clusters import cluster_of, until

FIRST = 2  # the id of the first shard
LOW, MIDDLE, HIGH = NAMES[0], NAMES[10], NAMES[-1]
FILLED = dict.fromkeys(NAMES, 1)


def one_shard(size=1, strategy="range"):
    return aegis.Sharding(shard_count=1, strategy=strategy, replication_factor=size, auto_rebalance=False)


@asynccontextmanager
async def filled(controls=None, size=1, kind=DurableLedger, strategy="range"):
    async with cluster_of(kind, controls or Controls(), size, shards=one_shard(size, strategy)) as cluster:
        await (db := cluster.client()).call_all(Fill(NAMES))
        yield cluster, db


async def split(cluster, at=MIDDLE, *, wait=True, token=""):
    """Split by means of a new client, so that the others keep their maps."""
    db = cluster.client(token=token)
    await aegis.Cluster(db).split(await db.shard_of(at), at=at, wait=wait)


async def with_map(cluster):
    db = cluster.client()
    await db.shard_of(LOW)
    return db


def merged(summaries):
    balances = {name: balance for each in summaries for name, balance in each.balances.items()}
    assert len(balances) == sum(len(each.balances) for each in summaries)
    return balances


@asynccontextmanager
async def pruning(monkeypatch, kind=DurableLedger):
    """Yield a client of two shards that don't prune before `monkeypatch.undo()`."""
    advance = EngineSplitter.advance

    def advance_unless_pruning(self, catalog):
        state = self._replica.state
        return (state.is_clean or state.split_at is not None) and advance(self, catalog)

    monkeypatch.setattr(EngineSplitter, "advance", advance_unless_pruning)
    async with filled(kind=kind) as (cluster, db):
        await split(cluster, wait=False)
        await until(lambda: cluster.nodes["n1"].replica(FIRST).state.generation > 1)
        for name in LOW, HIGH:
            await db.call(Deposit(name, 0), key=name)
        yield db
