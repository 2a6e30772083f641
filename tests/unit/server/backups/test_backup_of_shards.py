"""Tests of sharded backups: they are consistent across shards, and restore to a cluster of any size."""

import asyncio
import errno
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

import aegis_replication as aegis
from aegis_replication._client.admin.frozen_copy import FrozenCopy
from aegis_replication._server.offline.backup_contents import BackupKeys
from aegis_replication._server.offline.recovering_shards import recover_shards
from aegis_replication.cluster import Cluster
from aegis_replication.errors import (
    CorruptRecord,
    DiskFull,
    IncompatibleVersion,
    InvalidArgument,
    StorageError,
    Unavailable,
)
from aegis_replication.shard.backups import PAUSE_MS, Chunk, Read, Resume
from aegis_replication.storage import backup_file
from aegis_replication.storage.files import RealFiles
from tests.support import variants
from tests.support.stored_shards import (  # noqa: F401
    KEYS,
    _quick_disks,
    at_rest,
    contents,
    fill,
    machines_in,
    restore,
    started,
    unnoted_splits,
)
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


async def take_backup(file, nodes=3, shards=4):
    async with aegis.LocalCluster(nodes, shards=shards, seed=1) as cluster:
        await fill(cluster.client())
        return await cluster.client().backup(file)


def importable(file):
    with backup_file.BackupReader(str(file)) as backup:
        return sorted(row[:2] for rows in BackupKeys(backup) for row in rows)


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_backups_during_a_split_and_a_merge_hold_each_key_once(tmp_path, strategy):
    async def main():
        async with aegis.LocalCluster(3, shards=aegis.Sharding(strategy=strategy, shard_count=1), seed=1) as cluster:
            db = cluster.client()
            await fill(db)
            first = (await at_rest(db)).shards[0].id
            for change in (Cluster(db).split, Cluster(db).merge):
                task = asyncio.ensure_future(change(first))
                while not task.done():
                    await db.backup(tmp_path / "b", overwrite=True)
                    assert importable(tmp_path / "b") == sorted(KEYS.items())
                await task

    run(main())


@pytest.mark.long
def test_cluster_restored_to_one_node_can_add_new_nodes(tmp_path):
    async def main():
        await take_backup(tmp_path / "b")

        await restore(tmp_path / "b", tmp_path, "n1")

        async with aegis.LocalCluster(1, directory=tmp_path, timeout=30.0) as cluster:
            db = cluster.client()
            assert [row.node for row in (await at_rest(db)).nodes] == ["n1"]
            await db.put("new", "1")
            await cluster.add_node()
            await cluster.add_node()
            assert {len(row.copies) for row in (await at_rest(db)).shards} == {3}
            await cluster.kill("n1")
            assert await contents(cluster.client()) == KEYS | {b"new": b"1"}

    run(main())


@pytest.mark.long
@pytest.mark.parametrize(("count", "held"), [(2, 6), (6, 3)])
def test_restore_to_several_nodes_distributes_the_shards(tmp_path, count, held):
    async def main():
        names = [f"r{number}" for number in range(count)]
        await take_backup(tmp_path / "b", nodes=1, shards=6)

        restored = await restore(tmp_path / "b", tmp_path, *names)

        assert {len(each.shards) for each in restored} == {held}
        async with started(tmp_path, *names) as db:
            assert await contents(db) == KEYS
            assert (await at_rest(db)).moves == 0

    run(main())


@pytest.mark.long
def test_nodes_restored_from_different_backups_elect_no_leader(tmp_path):
    async def main():
        for shards, name in enumerate(("r1", "r2"), 1):
            await take_backup(file := tmp_path / f"{name}.backup", nodes=1, shards=shards)
            await aegis.restore(
                file, tmp_path / name, node_id=name, nodes=("r1", "r2"), cluster="local", same_cluster=True
            )

        async with started(tmp_path, "r1", "r2") as db:
            with pytest.raises(Unavailable, match="knows no leader"):
                await db.members(timeout=2.0)

    run(main())


@pytest.mark.long
def test_backup_copies_all_16_shards_from_one_node(tmp_path):
    """One node leads all 16 shards, and retains their snapshots until the last one is copied."""
    head = run(take_backup(tmp_path / "b", nodes=1, shards=16))

    assert head.shards == 16
    assert sum(map(len, machines_in(tmp_path / "b"))) == len(KEYS)


@pytest.mark.long
def test_backup_during_transfers_restores_the_total_balance_without_locks(tmp_path):
    async def transfer(db, random, done):
        while not done.is_set():
            source, target = random.sample(range(40), 2)
            await db.batch().increment(str(source), -7).increment(str(target), 7).commit()

    async def main():
        async with aegis.LocalCluster(3, shards=4, seed=1, timeout=30.0) as cluster, asyncio.TaskGroup() as group:
            db, done = cluster.client(), asyncio.Event()
            await at_rest(db)
            for seed in range(8):
                group.create_task(transfer(db, Random(seed), done))
            while not done.is_set():
                await db.backup(tmp_path / "b", overwrite=True)
                held = [machine.intents for machine in machines_in(tmp_path / "b")]
                prepared = {each for intents in held for each in intents.prepared}
                committed = {each for intents in held for each in intents.records}
                if prepared & committed and prepared - committed:
                    done.set()

        await restore(tmp_path / "b", tmp_path, "r1")

        async with started(tmp_path, "r1") as db:
            assert sum(map(int, (await contents(db)).values())) == 0
            assert importable(tmp_path / "b") == sorted((await contents(db)).items())
            await asyncio.sleep(3.0)
            assert not (await db.unsettled_transactions()).transactions

    run(main())


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["hash", "range"])
def test_backup_waits_for_a_split_not_yet_in_the_catalog(tmp_path, strategy):
    async def main():
        async with aegis.LocalCluster(1, shards=aegis.Sharding(strategy, 1, 1), seed=1) as cluster:
            await fill(db := cluster.client())
            with unnoted_splits():
                await Cluster(db).split(2, wait=False)
                await asyncio.sleep(1.0)
                with pytest.raises(Unavailable, match="shard 2 is splitting"):
                    await db.backup(tmp_path / "b")
            assert (await db.backup(tmp_path / "b")).shards == 2

        await restore(tmp_path / "b", tmp_path, "r1", "r2")

        async with started(tmp_path, "r1", "r2") as db:
            await at_rest(db)
            await Cluster(db).split(2)
            assert await db.count() == len(KEYS)
            assert await contents(db) == KEYS

    run(main())


@pytest.mark.long
def test_backup_restarts_after_a_copy_that_outlasted_the_clients_timeout(tmp_path, monkeypatch):
    async def fail_late(*arguments):
        monkeypatch.setattr(FrozenCopy, "copy", copy)
        await asyncio.sleep(6)
        raise Unavailable("the node is gone")

    async def main():
        async with aegis.LocalCluster(1, shards=2, seed=1, timeout=5.0) as cluster:
            await fill(db := cluster.client())
            await db.backup(tmp_path / "b")

    copy = FrozenCopy.copy
    monkeypatch.setattr(FrozenCopy, "copy", fail_late)

    run(main())

    assert sum(map(len, machines_in(tmp_path / "b"))) == len(KEYS)


@pytest.mark.long
def test_backup_restarts_when_a_node_dies_during_the_copy(tmp_path):
    async def main():
        async with aegis.LocalCluster(3, shards=4, seed=1, timeout=30.0) as cluster:
            db, told, copying = cluster.client(), [], asyncio.Event()
            await fill(db)
            last = (await at_rest(db)).shards[-1].leader
            backup = db.backup(tmp_path / "b", on_progress=lambda done, _: (told.append(done), copying.set()))
            taking = asyncio.create_task(backup)

            await copying.wait()
            await cluster.kill(last)
            await taking

            assert told.count(told[0]) > 1
            assert not any(node.groups.backups.running for node in cluster.nodes.values())

    run(main())

    assert sum(map(len, machines_in(tmp_path / "b"))) == len(KEYS)


def delay_requests(monkeypatch, kind, seconds):
    async def ask_late(backup, address, request, result, ask=FrozenCopy.ask):
        await asyncio.sleep(seconds if isinstance(request, kind) else 0)
        return await ask(backup, address, request, result)

    monkeypatch.setattr(FrozenCopy, "ask", ask_late)


@pytest.mark.long
def test_backup_over_a_slow_link_asks_for_a_longer_pause(tmp_path, monkeypatch):
    async def main():
        async with aegis.LocalCluster(1, shards=1, seed=1) as cluster:
            await (db := cluster.client()).put("k", "v")
            taking = asyncio.create_task(db.backup(tmp_path / "b"))
            while not taking.done():
                await db.put("k", "v")
                await asyncio.sleep(0.1)
            await taking

    delay_requests(monkeypatch, Resume, 1.5 * PAUSE_MS / 1000)

    run(main())

    assert importable(tmp_path / "b") == [(b"k", b"v")]


@pytest.mark.long
def test_nodes_keep_their_parts_while_a_slow_backup_copies_those_of_others(tmp_path, monkeypatch):
    async def main():
        async with aegis.LocalCluster(2, shards=aegis.Sharding(shard_count=2, replication_factor=1), seed=1) as cluster:
            await fill(db := cluster.client())
            await db.backup(tmp_path / "b", timeout=20)

    monkeypatch.setattr("aegis_replication._core.groups.backups.KEPT_MS", 300)
    monkeypatch.setattr("aegis_replication._client.admin.frozen_copy._KEEPALIVE_SECONDS", 0.05)
    delay_requests(monkeypatch, Read, 0.2)

    run(main())

    assert dict(importable(tmp_path / "b")) == KEYS


@variants.quick("changed")
@pytest.mark.parametrize("damage", [[Chunk(b"x", 0)], [Chunk(b"x", None), Chunk(b"", None)]], ids=["changed", "cut"])
def test_backup_restarts_as_soon_as_a_piece_is_damaged(tmp_path, monkeypatch, damage):
    async def ask_with_damage(backup, address, request, result, ask=FrozenCopy.ask):
        if isinstance(request, Read):
            offsets.append(request.offset)
            if len(offsets) <= len(damage):
                return damage[len(offsets) - 1]
        return await ask(backup, address, request, result)

    offsets = []
    monkeypatch.setattr(FrozenCopy, "ask", ask_with_damage)

    run(take_backup(tmp_path / "b", nodes=1, shards=1))

    assert offsets[len(damage)] == 0
    assert dict(importable(tmp_path / "b")) == KEYS


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 1])
def test_backup_whose_time_ends_between_two_chunks_leaves_no_file(tmp_path, shards):
    def stall(done, total):
        asyncio.get_running_loop().now += 2

    async def main():
        async with aegis.LocalCluster(1, shards=shards, seed=1) as cluster:
            for key in "ab":
                await cluster.client().put(key, Random(1).randbytes(600_000))
            await cluster.client().backup(tmp_path / "b", on_progress=stall, timeout=1)

    with pytest.raises(aegis.DeadlineExceeded, match="the backup timed out: give a longer timeout"):
        run(main())

    assert not [*tmp_path.iterdir()]


@pytest.mark.long
def test_backup_fails_and_names_the_unavailable_shard(tmp_path):
    async def main():
        async with aegis.LocalCluster(3, shards=aegis.Sharding(shard_count=3, replication_factor=1)) as cluster:
            shard = (await Cluster(cluster.client()).shards()).shards[0]
            await cluster.kill(shard.voters[0])

            with pytest.raises(Unavailable, match=f"no leader of shard {shard.id} responds"):
                await cluster.client().backup(tmp_path / "b")

    run(main())

    assert not [*tmp_path.iterdir()]


@pytest.mark.long
def test_users_survive_a_restore_and_a_recovery(tmp_path, caplog):
    async def main():
        async with aegis.LocalCluster(2, shards=1, directory=tmp_path, seed=1) as cluster:
            token = await (root := cluster.client()).add_user("root", "admin")
            reader = cluster.client(token=await root.add_user("reader", "read"))
            await asyncio.sleep(0.2)  # until both nodes know the user
            with pytest.raises(aegis.AegisError, match="lacks the role admin"):
                await reader.backup(tmp_path / "b")
            await root.backup(tmp_path / "b")

        await restore(tmp_path / "b", tmp_path, "r1")
        recover_shards([tmp_path / "n2"], now_ms=0, random=Random(1))

        for name in ("r1", "n2"):
            async with started(tmp_path, name, token=token) as db:
                assert len(await db.users()) == 2

    with caplog.at_level("INFO", "aegis.audit"):
        run(main())

    assert "state=done: begin a backup" in caplog.text


@pytest.mark.long
def test_backup_that_lacks_a_shard_of_its_catalog_restores_nothing(tmp_path, monkeypatch):
    run(take_backup(tmp_path / "b", nodes=1, shards=2))
    monkeypatch.setattr(backup_file.BackupReader, "shards", [2])

    with pytest.raises(StorageError, match="disagree about shard 3"):
        run(restore(tmp_path / "b", tmp_path, "n1"))

    assert not (tmp_path / "n1").exists()


def test_golden_backup_is_restored(tmp_path):
    """`take_backup` wrote the file. Every later release must restore it."""

    async def main():
        await restore(Path(__file__).parents[3] / "golden" / "shards-2.backup", tmp_path, "r1")

        async with started(tmp_path, "r1") as db:
            assert await contents(db) == KEYS

    run(main())


@pytest.mark.long
def test_damaged_backup_or_a_wrong_list_of_nodes_restores_nothing(tmp_path, monkeypatch):
    async def main():
        async with aegis.open(shards=2) as db:
            await db.backup(file := tmp_path / "b")
        whole = file.read_bytes()

        for nodes in (["r2"], ["r1", "r1"], "r1"):
            with pytest.raises(InvalidArgument, match="nodes"):
                await aegis.restore(file, tmp_path / "r1", node_id="r1", nodes=nodes, cluster="new")
        for at in range(0, len(whole), 3):
            (damaged := tmp_path / f"{at}").write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
            with pytest.raises(CorruptRecord, match="damaged at byte"):
                await restore(damaged, tmp_path, "r1")
        monkeypatch.setattr(backup_file, "BACKUP_FORMAT_VERSION", 1)
        with pytest.raises(IncompatibleVersion, match="backup of format 2"):
            await restore(file, tmp_path, "r1")

    run(main())

    assert not (tmp_path / "r1").exists()


@pytest.mark.long
@pytest.mark.parametrize("shards", [None, 1])
def test_backup_on_full_disks_succeeds(tmp_path, monkeypatch, shards):
    def refuse(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def write_in_place(files, handle, buffers, offset, write=RealFiles.pwritev):
        grows = files in disks and offset + sum(map(len, buffers)) > files.size(handle)
        (refuse if grows else write)(files, handle, buffers, offset)

    def note_disk(files, path, hold=RealFiles.hold):
        disks.append(files)
        hold(files, path)

    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, shards=shards, seed=1, timeout=1) as cluster:
            await fill(db := cluster.client())
            await asyncio.sleep(0.5)
            monkeypatch.setattr(RealFiles, "allocate", refuse)
            monkeypatch.setattr(RealFiles, "pwritev", write_in_place)
            with suppress(DiskFull):
                for _ in range(100):
                    await db.put("large", bytes(30_000))
            assert all(node.status()["disk"]["full"] for node in cluster.nodes.values())
            await db.backup(tmp_path / "backup", timeout=5)

    disks = []
    monkeypatch.setattr(RealFiles, "hold", note_disk)

    run(main())

    assert dict(importable(tmp_path / "backup")).items() >= KEYS.items()
