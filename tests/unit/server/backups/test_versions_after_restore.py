"""No version is issued twice, although a restore or a recovery loses writes."""

import asyncio
import time
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._client.transactions.resolution import TransactionResolver
from aegis_replication._server.offline.recovering import recover_as_sole_voter
from aegis_replication._server.offline.recovering_shards import recover_shards
from aegis_replication.cluster import Cluster
from tests.support.stored_shards import KEYS, _quick_disks, at_rest, machines_in, restore, started, unnoted_splits  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

EPOCH_SECONDS = 1_800_000_000
SOME_KEYS = [*KEYS][:8]


@pytest.fixture(autouse=True)
def wall_clock(monkeypatch):
    """Let the wall clock follow virtual time, from `wall_clock.epoch` on."""
    clock = SimpleNamespace(epoch=EPOCH_SECONDS)

    def seconds():
        loop = asyncio._get_running_loop()
        return clock.epoch + (loop.time() if loop else 0)

    monkeypatch.setattr(time, "time", seconds)
    monkeypatch.setattr(time, "time_ns", lambda: int(seconds() * 1e9))
    return clock


async def write(db):
    """Write keys of all shards, and return their versions."""
    return [await db.put(key, "") for key in SOME_KEYS]


async def versions(db):
    return [(await db.get(key)).version for key in SOME_KEYS]


@pytest.mark.long
@pytest.mark.parametrize(("shards", "names"), [(None, ["r1"]), (2, ["r1"]), (2, ["r1", "r2", "r3"])])
def test_restores_keep_backed_up_versions_and_never_reuse_later_ones(tmp_path, shards, names):
    async def main():
        async with aegis.open(shards=shards) as db:
            kept = await write(db)
            await db.backup(tmp_path / "b")
            lost = await write(db)

        for copy in ("first", "second"):
            await restore(tmp_path / "b", tmp_path / copy, *names)

        for copy in ("second", "first"):
            await asyncio.sleep(1.0)
            async with started(tmp_path / copy, *names) as db:
                assert await versions(db) == kept
                new = await write(db)
                assert min(new) > max(lost)
                lost = new

    run(main())


@pytest.mark.long
def test_versions_jump_forward_after_restoring_an_older_backup_and_splitting(tmp_path):
    async def main():
        await restore(Path(__file__).parents[3] / "golden" / "shards-2.backup", tmp_path, "r1")

        async with started(tmp_path, "r1") as db:
            await at_rest(db)
            await Cluster(db).split(2)

            assert min([await db.put(key, "") for key in KEYS]) > EPOCH_SECONDS * 10**6

    run(main())


def test_transaction_that_is_prepared_in_the_backup_keeps_its_versions(tmp_path):
    async def main():
        async with aegis.open(shards=2) as db:
            batch = db.batch()
            for key in SOME_KEYS:
                batch.put(key, "prepared")
            with patch.object(TransactionResolver, "add"):
                await batch.commit()
                await db.backup(tmp_path / "b")
            kept, lost = await versions(db), await write(db)
        assert any(state.intents.prepared for state in machines_in(tmp_path / "b"))

        await restore(tmp_path / "b", tmp_path, "r1")

        async with started(tmp_path, "r1") as db:
            assert await versions(db) == kept
            assert min(await write(db)) > max(lost)

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 2])
def test_recovered_node_reuses_no_version_of_the_writes_that_it_missed(tmp_path, shards):
    async def main():
        async with aegis.LocalCluster(3, shards=shards, directory=tmp_path, seed=1, timeout=30.0) as cluster:
            await write(cluster.client())
            await asyncio.sleep(0.5)
            await cluster.kill("n3")
            lost = await write(cluster.client())

        if shards:
            recover_shards([tmp_path / "n3"], now_ms=0, random=Random(1))
        else:
            recover_as_sole_voter(tmp_path / "n3", now_ms=0, random=Random(1), segment_bytes=256 * 1024)

        async with started(tmp_path, "n3") as db:
            assert min(await write(db)) > max(lost)

    run(main())


@pytest.mark.long
def test_recovery_reuses_no_version_when_the_catalog_missed_a_split(tmp_path):
    async def main():
        async with aegis.LocalCluster(3, shards=1, directory=tmp_path, seed=1, timeout=30.0) as cluster:
            await write(db := cluster.client())
            await at_rest(db)
            with unnoted_splits():
                await Cluster(db).split(2, wait=False)
                await asyncio.sleep(2.0)
                await cluster.kill("n3")
            lost = await write(cluster.client())

        recovery = recover_shards([tmp_path / "n3"], now_ms=0, random=Random(1))

        assert recovery.shards("unsure") == [2]
        async with started(tmp_path, "n3") as db:
            assert min(await write(db)) > max(lost)
            assert len(await db.shard_map()) == 2

    run(main())


@pytest.mark.long
def test_restored_cluster_with_a_slow_clock_repeats_no_lost_version(tmp_path, wall_clock):
    async def main():
        async with aegis.open() as db:
            await db.backup(tmp_path / "plain")
        await restore(tmp_path / "plain", tmp_path, "r1")
        async with started(tmp_path, "r1") as db:
            await write(db)
            await db.backup(tmp_path / "lifted")
            lost = await write(db)
        await restore(tmp_path / "lifted", tmp_path, "r2")

        wall_clock.epoch -= 3600

        async with started(tmp_path, "r2") as db:
            assert min(await write(db)) > max(lost)

    run(main())
