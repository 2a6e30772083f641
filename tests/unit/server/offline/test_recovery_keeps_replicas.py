"""A recovery of shards with a program's own machine deletes no survivor's replica."""

import asyncio
import shutil
from random import Random

from aegis_replication import LocalCluster, PerReplica, Sharding
from aegis_replication._server.offline.recovering_shards import recover_shards
from tests.support.own_machines import bank
from tests.support.stored_shards import _quick_disks, at_rest, started  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

OPTIONS = {"state_machine": PerReplica(bank.accounts), "snapshot_threshold": 4, "trailing_entries": 0}


def test_second_recovery_restores_a_shard_whose_best_survivor_had_outdated_files(tmp_path):
    async def main():
        shards, files = Sharding(shard_count=1, replication_factor=4), tmp_path / "n1" / "machines"
        async with LocalCluster(4, directory=tmp_path, shards=shards, seed=1, **OPTIONS) as cluster:
            await at_rest(db := cluster.client(timeout=60))
            shutil.copytree(files, tmp_path / "earlier", ignore=shutil.ignore_patterns("*-shm"))  # Windows locks it
            for _ in range(12):
                await db.call(bank.Deposit("ada", 1), key="ada")
            await at_rest(db)
            await cluster.kill("n2")
        shutil.rmtree(files)
        shutil.copytree(tmp_path / "earlier", files)
        recover_shards([tmp_path / "n1", tmp_path / "n2"], now_ms=1, random=Random(1))
        async with started(tmp_path, "n1", "n2", **OPTIONS):
            await asyncio.sleep(2)

        recover_shards([tmp_path / "n2"], now_ms=2, random=Random(2))

        async with started(tmp_path, "n2", **OPTIONS) as db:
            assert await db.query(bank.Balance("ada"), key="ada") == 12

    run(main())
