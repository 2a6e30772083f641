"""A node that is started, written to and stopped, again and again, keeps its directory and its start bounded."""

import asyncio
from random import Random
from unittest.mock import Mock

import pytest

import aegis_replication as aegis
from aegis_replication._core.objects.service import service
from aegis_replication._core.objects.store import ObjectLimits
from aegis_replication._server.node import overdue_work
from aegis_replication._server.runtime import log_work
from aegis_replication._server.runtime.snapshot_work import SnapshotWork
from aegis_replication.crdt import LWWRegister
from aegis_replication.errors import DiskFailed, DiskFull
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.snapshots import FileSnapshots
from tests.support import variants
from tests.support.stored_shards import _quick_disks, contents  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

KIB = 1024
SAVE_SECONDS = 1.0
SHORT_LOG = {"snapshot_log_bytes": 128 * KIB, "trailing_entries": 0}
stores_and_shards = pytest.mark.parametrize(
    ("store", "shards"), [("memory", 2), ("disk", None), *variants.long(("memory", None), ("disk", 2))]
)


@pytest.fixture(autouse=True)
def _slow_background_work(monkeypatch):
    """Make snapshots and the recycling of the log outlast a short run."""
    save = SnapshotWork._save

    async def save_slowly(work, request):
        await asyncio.sleep(SAVE_SECONDS if request.group and not request.is_urgent else 0)
        await save(work, request)

    monkeypatch.setattr(SnapshotWork, "_save", save_slowly)
    monkeypatch.setattr(log_work, "_MAINTENANCE_DELAY_SECONDS", 0.5)
    monkeypatch.setattr(log_work, "_MAINTENANCE_DELAY_SECONDS_MAX", 0.6)


def size_of(directory):
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


async def seconds_for(work):
    began = asyncio.get_running_loop().time()
    await work
    return asyncio.get_running_loop().time() - began


@pytest.mark.long
@stores_and_shards
def test_short_runs_keep_the_directory_bounded(tmp_path, store, shards):
    async def main():
        random = Random(1)
        for _ in range(24):
            written = {key: random.randbytes(100 * KIB) for key in (b"a", b"b")}
            async with aegis.open(tmp_path, store=store, shards=shards, **SHORT_LOG) as db:
                await asyncio.gather(*map(db.put, written, written.values()))
        sizes = size_of(tmp_path / "log"), size_of(tmp_path) - size_of(tmp_path / "log")
        async with aegis.open(tmp_path) as db:
            assert await contents(db) == written
        return sizes

    log_bytes, state_bytes = run(main())

    assert log_bytes <= 2048 * KIB
    assert state_bytes <= 3072 * KIB


@pytest.mark.long
def test_short_runs_of_a_cluster_keep_its_logs_bounded(tmp_path):
    async def main():
        for _ in range(20):
            async with aegis.LocalCluster(3, directory=tmp_path, seed=1, **SHORT_LOG) as cluster:
                await cluster.client().put("a", bytes(200 * KIB), consistency="all")

    run(main())

    assert max(size_of(directory / "log") for directory in tmp_path.iterdir()) <= 2048 * KIB


@pytest.mark.long
def test_short_runs_keep_the_log_of_objects_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(service, "ObjectLimits", lambda: ObjectLimits(history_bytes=1, snapshot_log_bytes=128 * KIB))

    async def main():
        for number in range(24):
            async with aegis.open(tmp_path) as db:
                await db.crdt("report", LWWRegister).set(bytes([number]) * 150 * KIB)

    run(main())

    assert size_of(tmp_path / "log") <= 2048 * KIB


@pytest.mark.long
@stores_and_shards
def test_start_of_a_sole_node_reads_a_bounded_number_of_records(tmp_path, monkeypatch, store, shards):
    monkeypatch.setattr(overdue_work, "RECORDS_MIN", 30)
    monkeypatch.setattr(overdue_work, "_RECORDS_PER_FILE", 1)

    async def main():
        counts = []
        for number in range(20):
            async with aegis.open(tmp_path, store=store, shards=shards) as db:
                counts.append(db.node.storage.recovered_raft_records)
                assert await db.increment("runs") == number + 1
        return counts

    assert max(run(main())) < 60


@pytest.mark.long
@pytest.mark.parametrize(("size", "value_bytes"), [(3, 1), (1, 200 * KIB)], ids=["with peers", "with much data"])
def test_stop_keeps_a_log_that_peers_may_need_or_that_is_cheap_to_read(tmp_path, monkeypatch, size, value_bytes):
    monkeypatch.setattr(overdue_work, "RECORDS_MIN", 1)
    monkeypatch.setattr(overdue_work, "_RECORDS_PER_FILE", 1)

    async def main():
        for number in range(4):
            async with aegis.LocalCluster(size, directory=tmp_path, seed=1) as cluster:
                await cluster.client().put(f"key {number}", bytes(value_bytes))
                firsts = {node.replica().raft.log.first for node in cluster.nodes.values()}
        return firsts

    assert run(main()) == {1}


@pytest.mark.long
def test_close_does_not_wait_for_a_later_snapshot_of_the_same_run(tmp_path):
    async def main():
        db = await aegis.open(tmp_path, **SHORT_LOG).start()
        await db.put("a", bytes(200 * KIB))
        await asyncio.sleep(2 * SAVE_SECONDS)
        for _ in range(3):
            await db.put("a", bytes(200 * KIB))

        assert db.node.replica().snapshots.is_saving
        assert await seconds_for(db.close()) < SAVE_SECONDS

    run(main())


@pytest.mark.long
def test_close_does_not_wait_for_a_snapshot_that_is_larger_than_the_log(tmp_path):
    options = {"snapshot_threshold": 3, "trailing_entries": 0}

    async def main():
        async with aegis.open(tmp_path, **options) as db:
            await asyncio.gather(*(db.put(key, bytes(50 * KIB)) for key in "abc"))
        db = await aegis.open(tmp_path, **options).start()
        for _ in range(4):
            await db.put("small", "1")

        assert db.node.replica().snapshots.is_saving
        assert await seconds_for(db.close()) < SAVE_SECONDS / 2

    run(main())


def test_kill_interrupts_a_stop_that_waits_for_a_snapshot(tmp_path):
    async def main():
        async with aegis.LocalCluster(1, directory=tmp_path, **SHORT_LOG) as cluster:
            await cluster.client().put("a", bytes(200 * KIB))
            stopping = asyncio.create_task(cluster.stop("n1"))
            await asyncio.sleep(SAVE_SECONDS / 4)

            assert not stopping.done()
            assert await seconds_for(cluster.kill("n1")) < SAVE_SECONDS / 4
            await stopping

    run(main())


@variants.quick("FileSnapshots-create-error0")
@pytest.mark.parametrize(
    ("owner", "method", "error"),
    [(FileSnapshots, "create", DiskFull("full")), (DirectoryStorage, "maintain", DiskFailed("broken"))],
)
def test_close_returns_and_loses_nothing_if_the_overdue_work_fails(tmp_path, monkeypatch, owner, method, error):
    async def main():
        db = await aegis.open(tmp_path, **SHORT_LOG).start()
        await db.put("a", bytes(200 * KIB))
        with monkeypatch.context() as patch:
            patch.setattr(owner, method, Mock(side_effect=error))
            await db.close()
            assert getattr(owner, method).called
        async with aegis.open(tmp_path) as db:
            assert await contents(db) == {b"a": bytes(200 * KIB)}

    run(main())


@pytest.mark.long
def test_close_gives_up_on_recycling_that_does_not_end(tmp_path, monkeypatch):
    async def main():
        async with aegis.open(tmp_path) as db:
            monkeypatch.setattr(log_work.LogWork, "is_recycling_overdue", lambda work: True)
            return await seconds_for(db.close())

    assert 10 <= run(main()) < 11
