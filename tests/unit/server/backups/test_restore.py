"""Tests of `aegis.restore`, which never overwrites existing data."""

import asyncio
import errno
from pathlib import Path

import pytest

import aegis_replication as aegis
from aegis_replication import sync
from aegis_replication.errors import CorruptRecord, StorageError, WrongIdentity
from aegis_replication.storage.files import RealFiles

pytestmark = pytest.mark.usefixtures("small_segments")


async def backed_up(tmp_path: Path) -> Path:
    async with aegis.open(tmp_path / "orders") as db:
        await db.put("order/1", "paid")
        await db.backup(tmp_path / "orders.backup")
    return tmp_path / "orders.backup"


@pytest.mark.long
async def test_restore_creates_the_data_directory_of_a_new_cluster(tmp_path: Path) -> None:
    backup = await backed_up(tmp_path)

    restored = await aegis.restore(backup, tmp_path / "restored", cluster="orders-2", node_id="r1")
    async with aegis.open(tmp_path / "restored", cluster="orders-2", node_id="r1") as db:
        found = await db.get("order/1")

    assert (restored.cluster, restored.node, restored.backup.cluster) == ("orders-2", "r1", "aegis")
    assert found is not None
    assert found.value == b"paid"


@pytest.mark.long
async def test_restore_rejects_existing_data_old_cluster_name_and_damaged_backup(tmp_path: Path) -> None:
    backup = await backed_up(tmp_path)

    with pytest.raises(
        StorageError, match="holds the data of node n1 of cluster aegis, and a restore never overwrites"
    ):
        await aegis.restore(backup, tmp_path / "orders", cluster="orders-2")
    with pytest.raises(WrongIdentity, match="is from cluster aegis"):
        await aegis.restore(backup, tmp_path / "restored", cluster="aegis")
    backup.write_bytes(backup.read_bytes()[:-1])
    with pytest.raises(CorruptRecord):
        await aegis.restore(backup, tmp_path / "restored", cluster="orders-2")

    assert not (tmp_path / "restored").exists()
    async with aegis.open(tmp_path / "orders") as db:
        assert await db.count() == 1


@pytest.mark.parametrize(("part", "exists"), [("/log/", False), ("/snapshots/", True), ("/identity", False)])
async def test_restore_without_room_states_its_need_and_leaves_nothing(tmp_path: Path, part: str, exists: bool) -> None:
    backup, target, open_file = await backed_up(tmp_path), tmp_path / "restored", RealFiles.open
    if exists:
        target.mkdir()

    def open_unless_full(files, path, mode, **options):
        if part in path and mode != "read":
            raise OSError(errno.ENOSPC, "No space left on device")
        return open_file(files, path, mode, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RealFiles, "open", open_unless_full)
        with pytest.raises(StorageError, match=r"nothing was restored\. The restore needs \d+ MiB"):
            await aegis.restore(backup, target, cluster="orders-2")

    assert (target.exists(), [*target.glob("*")]) == (exists, [])
    assert (await aegis.restore(backup, target, cluster="orders-2")).contents.keys == 1


@pytest.mark.parametrize("part", ["/log/", "/snapshots/1-", "/identity"])
async def test_failed_restore_leaves_no_directory_that_opens_empty(tmp_path: Path, part: str) -> None:
    backup, target, open_file = await backed_up(tmp_path), tmp_path / "restored", RealFiles.open

    def open_or_fail(files, path, mode, **options):
        if part in path and mode != "read":
            raise OSError(errno.EIO, "Input/output error")
        return open_file(files, path, mode, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(RealFiles, "open", open_or_fail)
        with pytest.raises(StorageError):
            await aegis.restore(backup, target, cluster="orders-2")

    with pytest.raises(StorageError, match="restore again"):
        await aegis.open(target, cluster="orders-2").start()


async def test_restore_rejects_a_directory_as_backup_file(tmp_path: Path) -> None:
    backup = await backed_up(tmp_path)

    with pytest.raises(StorageError, match=r"Is a directory: give a backup file written by `aegis backup`"):
        await aegis.restore(backup.parent, tmp_path / "restored", cluster="orders-2")


@pytest.mark.long
def test_blocking_api_restores_a_backup(tmp_path: Path) -> None:
    backup = asyncio.run(backed_up(tmp_path))

    sync.restore(backup, tmp_path / "restored", cluster="aegis", same_cluster=True)

    with sync.open(tmp_path / "restored") as db:
        assert db.count() == 1
