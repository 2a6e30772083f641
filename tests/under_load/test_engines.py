"""The shards of a storage engine split, prune, move and are backed up beside a writer that never pauses."""

from contextlib import asynccontextmanager

import pytest

import aegis_replication as aegis
from aegis_replication._base import clock
from aegis_replication._server.node import node
from aegis_replication.cluster import Cluster
from tests.support.busy_writer import busy_writer
from tests.support.inline_tasks import InlineTasks
from tests.support.splitting import ACCOUNT_BYTES, Fill, Ledger
from tests.support.storage_engines import Controls
from tests.support.virtual_time import run

FIRST = 2  # the id of the first shard


@pytest.fixture(autouse=True)
def _tasks_on_the_loop(monkeypatch):
    monkeypatch.setattr(InlineTasks, "now_seconds", lambda tasks: clock.now_seconds())
    monkeypatch.setattr(node, "MachineThreads", InlineTasks)


@asynccontextmanager
async def loaded(size, batch_accounts, *, writes_max, **sharding):
    """Yield a cluster with one shard of ledgers, a client, and a writer of ascending names."""
    machine = aegis.PerReplica(lambda replica: Ledger(Controls()))
    shards = aegis.Sharding(shard_count=1, replication_factor=1, auto_rebalance=False, **sharding)
    async with aegis.LocalCluster(size, state_machine=machine, shards=shards, seed=1) as cluster:
        db = cluster.client()

        def write(number):
            names = [f"{number:06} {each}" for each in range(batch_accounts)]
            return db.call(Fill(names), key=names[0])

        async with busy_writer(write, writes_max=writes_max, write_ms=0, iteration_ms=10) as writer:
            yield cluster, db, writer


def states_of(cluster):
    return [replica.state for group, replica in cluster.nodes["n1"].groups.replicas.items() if group >= FIRST]


@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_shard_is_sized_and_splits(strategy):
    async def main():
        async with loaded(1, 10, writes_max=300, strategy=strategy, split_bytes=200 * ACCOUNT_BYTES) as (
            cluster,
            _,
            writer,
        ):
            await writer.until(lambda: len(states_of(cluster)) > 1)

    run(main())


@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_both_parts_are_pruned_beside_small_batches(strategy):
    async def main():
        async with loaded(1, 4, writes_max=400, strategy=strategy) as (cluster, db, writer):
            await Cluster(db).split(FIRST, wait=False)
            await writer.until(lambda: len(states_of(cluster)) > 1)
            await writer.until(lambda: all(each.generation > 1 and each.is_clean for each in states_of(cluster)))

    run(main())


def test_shard_moves():
    async def main():
        async with loaded(2, 50, writes_max=500) as (cluster, db, _):
            (shard,) = (await Cluster(db).shards()).shards
            (target,) = cluster.nodes.keys() - shard.voters

            await Cluster(db).move(FIRST, shard.voters[0], target)

    run(main())


def test_backup_ends(tmp_path):
    async def main():
        async with loaded(1, 50, writes_max=200) as (_, db, _):
            await db.backup(tmp_path / "backup")

    run(main())
