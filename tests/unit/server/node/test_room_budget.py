"""Tests of the arithmetic of a node's room, and of the snapshots that it refuses."""

import asyncio

import pytest

from aegis_replication import LocalCluster
from aegis_replication._server.node.room_budget import MIB, holdings_of, store_need, with_log_reserve
from aegis_replication._server.node.room_watch import RoomWatch
from aegis_replication.errors import DiskFull
from aegis_replication.storage.files import RealFiles
from aegis_replication.storage.snapshots import FileSnapshots
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


def test_small_database_needs_little_free_space():
    assert with_log_reserve(10_000) == 20_000


def test_small_store_needs_no_more_than_two_copies_of_itself():
    assert store_need(MIB, 0, compaction_bytes=100 * MIB, deleted_bytes_max=25 * MIB) == 2 * MIB


@pytest.mark.parametrize("table_mib", [500, 50_000])
def test_need_of_a_large_store_does_not_depend_on_its_size(table_mib):
    assert store_need(table_mib * MIB, 0, compaction_bytes=100 * MIB, deleted_bytes_max=25 * MIB) == 250 * MIB


def test_unsaved_entries_need_space_for_their_flush_and_for_their_compaction():
    assert store_need(500 * MIB, 10 * MIB, compaction_bytes=100 * MIB, deleted_bytes_max=0) == 120 * MIB


def test_snapshot_that_does_not_fit_is_not_begun_until_deletes_have_made_it_fit(tmp_path, monkeypatch):
    run(refuse_and_save(tmp_path, monkeypatch))


async def refuse_and_save(tmp_path, monkeypatch):
    async with LocalCluster(1, directory=tmp_path, timeout=60) as cluster:
        db, (node,) = cluster.client(timeout=60), cluster.nodes.values()
        await db.put("large", bytes(900_000))
        begun, create = [], FileSnapshots.create
        monkeypatch.setattr(FileSnapshots, "create", lambda *arguments: begun.append(1) or create(*arguments))
        monkeypatch.setattr(RealFiles, "space", lambda *_: (100_000, 2**40))
        await asyncio.sleep(3)  # of virtual time

        with pytest.raises(DiskFull, match="free 2 MiB or more"):
            await db.put("more", "x", timeout=2)
        assert node.replica().snapshots.refused
        assert not begun
        await db.delete("large")
        await db.put("more", "x")
        await asyncio.sleep(3)
        assert begun


@pytest.mark.parametrize(("ttl", "copies"), [(None, 1), (3_600, 2)])
def test_next_snapshot_needs_room_for_a_second_copy_of_new_values_only_with_a_history(ttl, copies):
    async def main():
        async with LocalCluster(1, seed=1) as cluster:
            db, (node,) = cluster.client(), cluster.nodes.values()
            await db.put("first", "value", ttl=ttl)  # a ttl starts the history

            await db.put("large", bytes(100_000))

            assert holdings_of(node.groups).snapshot_bytes // 100_000 == copies

    run(main())


def test_scarce_room_is_measured_right_after_a_snapshot(monkeypatch):
    async def main():
        async with LocalCluster(1, seed=1, snapshot_threshold=20) as cluster:
            db, (node,) = cluster.client(), cluster.nodes.values()
            snapshots = node.replica().snapshots
            monkeypatch.setattr(RoomWatch, "_memory_rooms", lambda *_: [(9 * MIB if snapshots.newest else MIB, "")])
            while node.status_report().room_bytes != MIB:  # noqa: ASYNC110  # the next measurement is a second away
                await asyncio.sleep(0.01)

            for _ in range(20):
                await db.put("key", "value")
            await asyncio.sleep(0.2)

            assert snapshots.newest
            assert node.status_report().room_bytes == 9 * MIB

    run(main())


def test_small_store_keeps_room_to_be_rewritten_whole():
    assert store_need(50 * MIB, 0, compaction_bytes=16 * MIB, deleted_bytes_max=0) == 50 * MIB
