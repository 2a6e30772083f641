"""A disk store whose MANIFEST has lost flushes is reported as damaged, and keeps its files."""

import asyncio
import errno
import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

import aegis_replication as aegis
from aegis_replication.errors import CorruptRecord
from aegis_replication.storage.inspection import Inspection
from tests.support import variants
from tests.support.disk_extra import import_or_skip
from tests.support.stored_shards import KEYS, _quick_disks, contents, fill  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run

RocksEngine = import_or_skip("rocks").RocksEngine

ROWS = [(b"a", b"1"), (b"b", b"2")]


def manifest_of(store):
    return store / (store / "CURRENT").read_text().strip()


def data_files(store):
    return {file.name: file.read_bytes() for name in ("*.sst", "MANIFEST-*", "CURRENT") for file in store.glob(name)}


def flush_each(store, rows):
    """Write each row to a file of its own, and return the size of the MANIFEST before each."""
    sizes = []
    with closing(RocksEngine(str(store))) as engine:
        for row in rows:
            sizes.append(manifest_of(store).stat().st_size)
            engine.write([row])
            engine.flush()
    return sizes


def rows_in(store, **options):
    with closing(RocksEngine(str(store), **options)) as engine:
        return list(engine.scan(b"", b"z"))


def assert_damaged_and_kept(store, **options):
    before = data_files(store)
    with pytest.raises(CorruptRecord):
        rows_in(store, **options)
    assert data_files(store) == before


@pytest.mark.long
@pytest.mark.parametrize("read_only", [False, True])
def test_store_with_a_truncated_manifest_is_damaged_and_keeps_its_files(tmp_path, read_only):
    sizes = flush_each(tmp_path, ROWS)
    whole = manifest_of(tmp_path).read_bytes()

    for size in [start + extra for start in (0, *sizes) for extra in (0, 3, 20)]:
        manifest_of(tmp_path).write_bytes(whole[:size])
        assert_damaged_and_kept(tmp_path, read_only=read_only)

    manifest_of(tmp_path).write_bytes(whole)
    assert rows_in(tmp_path) == ROWS


@pytest.mark.long
@pytest.mark.parametrize("restored", [("CURRENT",), ("CURRENT", "MANIFEST")])
def test_store_with_a_stale_file_current_is_damaged_and_keeps_its_files(tmp_path, restored):
    flush_each(tmp_path, ROWS[:1])
    earlier = data_files(tmp_path)
    flush_each(tmp_path, ROWS[1:])

    for name in earlier:
        if name.startswith(restored):
            (tmp_path / name).write_bytes(earlier[name])

    assert_damaged_and_kept(tmp_path)


@pytest.mark.long
def test_crash_during_a_flush_is_no_damage(tmp_path):
    flush_each(tmp_path, ROWS[:1])
    with closing(RocksEngine(str(tmp_path))) as engine:
        size = manifest_of(tmp_path).stat().st_size
        engine.write(ROWS[1:])

    os.truncate(manifest_of(tmp_path), size + 20)

    assert rows_in(tmp_path) == ROWS[:1]


@pytest.mark.long
@pytest.mark.parametrize("deletion", [([(b"a", None), (b"absent", None)], []), ([], [(b"a", b"z"), (b"x", b"y")])])
def test_store_whose_rows_were_all_compacted_away_is_not_damaged(tmp_path, deletion):
    with closing(RocksEngine(str(tmp_path))) as engine:
        engine.write(ROWS[:1])
        engine.write(*deletion)
        engine.flush()
        engine._db.compact_range(None, None)

    assert [rows_in(tmp_path), rows_in(tmp_path)] == [[], []]


@variants.quick("garbled")
@pytest.mark.parametrize("spoil", [Path.unlink, lambda file: file.write_bytes(b"\xff" * 40)], ids=["absent", "garbled"])
def test_store_without_a_valid_flush_mark_opens_and_is_protected_from_then_on(tmp_path, spoil):
    flush_each(tmp_path, ROWS)
    mark = (tmp_path / "flushed").read_bytes()
    spoil(tmp_path / "flushed")

    assert rows_in(tmp_path) == ROWS
    assert (tmp_path / "flushed").read_bytes().startswith(mark)


def test_flush_without_space_for_its_mark_leaves_earlier_flushes_protected(tmp_path, monkeypatch):
    with closing(RocksEngine(str(tmp_path))) as engine, monkeypatch.context() as patch:
        size = manifest_of(tmp_path).stat().st_size
        for row in ROWS:
            engine.write([row])
            engine.flush()
            patch.setattr(os, "write", Mock(side_effect=OSError(errno.ENOSPC, "full")))

    os.truncate(manifest_of(tmp_path), size)

    assert_damaged_and_kept(tmp_path)


@variants.quick("memory")
@pytest.mark.parametrize("store", ["disk", "memory"])
def test_only_node_with_a_truncated_manifest_stops_and_loses_no_data(tmp_path, store):
    async def main():
        async with aegis.open(tmp_path, store="disk") as db:
            size = manifest_of(files).stat().st_size
            await fill(db)
            await checkpoint(db.node)
        whole = manifest_of(files).read_bytes()
        os.truncate(manifest_of(files), size)

        with pytest.raises(CorruptRecord, match="MANIFEST"):
            async with aegis.open(tmp_path, store=store):
                pass
        with Inspection(tmp_path) as inspection:
            assert "MANIFEST" in str(inspection.verify())

        manifest_of(files).write_bytes(whole)
        async with aegis.open(tmp_path, store=store) as db:
            assert await contents(db) == KEYS

    files = tmp_path / "store"
    run(main())


@pytest.mark.long
def test_node_with_a_truncated_manifest_moves_its_files_aside_and_is_repaired(tmp_path):
    async def main():
        async with aegis.LocalCluster(3, directory=tmp_path, store="disk", seed=1) as cluster:
            size = manifest_of(files).stat().st_size
            await fill(cluster.client())
            await checkpoint(cluster.nodes["n3"])
        os.truncate(manifest_of(files), size)
        before = data_files(files)

        async with aegis.LocalCluster(3, directory=tmp_path, store="disk", seed=1) as cluster:
            await asyncio.sleep(5)

            assert len(cluster.nodes["n3"].groups.home.store) == len(KEYS)
        assert data_files(files.with_suffix(".damaged")) == before

    files = tmp_path / "n3" / "store"
    run(main())


async def checkpoint(node):
    await asyncio.sleep(0.5)
    node.groups.home.snapshots.request_checkpoint()
    await asyncio.sleep(1.5)
