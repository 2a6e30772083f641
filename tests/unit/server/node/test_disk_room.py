"""Tests of what a node says about a volume that lacks space, and of how it gets space back."""

import asyncio
import errno
from pathlib import Path

import pytest

from aegis_replication import Cluster, LocalCluster
from aegis_replication._server.node.room_budget import MIB, describe_lack
from aegis_replication.errors import DiskFull
from aegis_replication.storage.directory import DirectoryStorage
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.snapshots import FileSnapshots
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def set_space(monkeypatch, free_bytes, size_bytes=2**40):
    monkeypatch.setattr(RealFiles, "space", lambda *_: (free_bytes, size_bytes))


async def refusal(db, call=lambda db: db.put("more", "x", timeout=1)):
    await asyncio.sleep(2)  # of virtual time, in which the node measures
    with pytest.raises(DiskFull) as raised:
        await call(db)
    return str(raised.value)


def test_lack_of_space_is_described_by_amounts_that_add_up():
    text = describe_lack("/data", 272 * MIB + 9, {"a": 253 * MIB + 1, "b": 0, "c": 32 * MIB}, may_delete=True)

    assert text == (
        "/data: the disk is full for this node: 272 MiB are free, but the node needs 286 MiB (254 for a, 32 for c): "
        "free 14 MiB or more, or delete data"
    )


def test_need_beyond_the_volume_is_not_to_be_freed():
    text = describe_lack("/data", 9 * MIB, {"a": 205 * MIB}, may_delete=False, size_bytes=200 * MIB)

    assert text.endswith("enlarge the volume by 196 MiB or more")


@pytest.mark.parametrize(
    ("volume_mib", "remedy"),
    [(600, "or more, or delete data;"), (64, "or more; its volume of 64 MiB is too small for a node's log")],
)
def test_refusal_says_what_the_free_space_is_kept_for_and_what_helps(tmp_path, monkeypatch, volume_mib, remedy):
    async def main():
        async with LocalCluster(1, directory=tmp_path, timeout=60) as cluster:
            db = cluster.client(timeout=60)
            await db.put("large", bytes(900_000))
            set_space(monkeypatch, MIB, volume_mib * MIB)

            text = await refusal(db)

            assert "1 MiB are free, but the node needs 2 MiB (1 for its next snapshot, 1 for its log)" in text
            assert remedy in text

    run(main())


def test_refused_delete_and_status_state_the_same_amount_and_advise_no_deletion(tmp_path, monkeypatch):
    async def main():
        async with LocalCluster(1, directory=tmp_path, timeout=60) as cluster:
            db, (node,) = cluster.client(timeout=60), cluster.nodes.values()
            await db.put("large", bytes(900_000))
            set_space(monkeypatch, 2 * MIB)
            monkeypatch.setattr(DirectoryStorage, "room_bytes", 0)
            monkeypatch.setattr(DirectoryStorage, "missing_log_bytes", 16 * MIB)
            await db.put("last", "x")  # with which the log notices it
            node.replica().full = "the log lacks 16 MiB"

            text = await refusal(db, lambda db: db.delete("large", timeout=1))

            assert "delete data" not in text
            assert "2 MiB are free, but the node needs 18 MiB" in node.status_report().why_full
            assert node.status_report().why_full in text

    run(main())


def test_failed_snapshot_is_tried_again_without_another_write(tmp_path, monkeypatch):
    async def main():
        async with LocalCluster(1, directory=tmp_path, timeout=60) as cluster:
            db = cluster.client(timeout=60)
            await db.put("large", bytes(900_000))
            set_space(monkeypatch, MIB)
            await refusal(db)
            failures, create = [OSError(errno.ENOSPC, "No space left on device")] * 2, FileSnapshots.create

            def fail_or_create(*arguments):
                if failures:
                    raise failures.pop()
                return create(*arguments)

            monkeypatch.setattr(FileSnapshots, "create", fail_or_create)

            await db.delete("large")

            await db.put("more", "x")
            assert not failures

    run(main())


def test_directory_opens_on_a_volume_that_its_log_can_fill_with_a_warning(tmp_path, monkeypatch, caplog):
    async def main():
        async with LocalCluster(1, directory=tmp_path, timeout=60) as cluster:
            await cluster.client(timeout=60).put("key", "value")
        set_space(monkeypatch, 10 * MIB, 64 * MIB)

        async with LocalCluster(1, directory=tmp_path, timeout=60) as cluster:
            assert (await cluster.client(timeout=60).get("key")).value == b"value"

    run(main())

    assert "64 MiB is too small for a node's log: use a volume of 96 MiB" in caplog.text


def test_node_without_room_gets_no_shard_after_its_restart(tmp_path, monkeypatch):
    """Its free space would be enough for an empty node, so its room looks fine until it has opened its shards."""

    async def main():
        async with LocalCluster(4, shards=4, directory=tmp_path, seed=1, timeout=60) as local:
            db = local.client(timeout=60)
            cluster = Cluster(db)
            await asyncio.gather(*(db.put(f"key/{number}", bytes(200_000)) for number in range(80)))
            monkeypatch.setattr(
                RealFiles, "space", lambda _, path: (3 * MIB if "n4" in Path(path).parts else 2**40, 2**40)
            )
            await asyncio.sleep(2)  # of virtual time, in which the node measures
            for row in [row for row in (await cluster.shards()).shards if "n4" in row.voters][1:]:
                await cluster.move(row.id, "n4", min(local.nodes.keys() - row.voters), timeout=60)
            before = await cluster.wait_at_rest(timeout=60)

            await local.stop("n4")
            await local.start("n4")
            await asyncio.sleep(5)

            after = await cluster.wait_at_rest(timeout=60)
            assert [each.nodes[-1].replicas for each in (before, after)] == [1, 1]
            assert after.moves == before.moves

    run(main())
