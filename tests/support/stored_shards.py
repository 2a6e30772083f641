"""Sharded clusters on real directories, in virtual time: for the tests of backup, restore and recovery."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from unittest.mock import patch

import pytest

import aegis_replication as aegis
from aegis_replication._core.keys.shards.factory import shard_machine
from aegis_replication._core.sharding import splits
from aegis_replication._server.offline import restoring
from aegis_replication.cluster import Cluster
from aegis_replication.storage import flush
from aegis_replication.storage.backup_file import BackupReader
from aegis_replication.storage.directory import DirectoryStorage

KEYS = {b"key %d" % number: b"value %d" % number for number in range(60)}


@pytest.fixture(autouse=True)
def _quick_disks(monkeypatch):
    """Keep segments small, and flush inline however long that takes: a helper process lives in real time."""
    monkeypatch.setattr(flush, "can_flush_in_background", lambda: False)
    for function in (DirectoryStorage.open, restoring.restore):
        monkeypatch.setitem(function.__kwdefaults__, "segment_bytes", 256 * 1024)


async def fill(db, items=KEYS):
    await asyncio.gather(*(db.put(key, value) for key, value in items.items()))


async def contents(db):
    return {item.key: item.value async for item in db.scan()}


async def at_rest(db):
    return await Cluster(db).wait_at_rest(timeout=120.0)


def unnoted_splits():
    """Return a context in which the catalog isn't notified of splits."""
    return patch.object(splits, "record_splits", lambda catalog, survey: catalog)


@asynccontextmanager
async def started(directory, *names, **options):
    """Start the nodes `names` on their directories, and yield the database of the last one."""
    async with AsyncExitStack() as stack:
        for name in names:
            db = aegis.open(
                directory / name, node_id=name, peers=names, cluster="local", host=name, timeout=30.0, **options
            )
            await stack.enter_async_context(db)
        yield db


async def restore(file, directory, *names):
    options = {"cluster": "local", "same_cluster": True, "nodes": names}
    return [await aegis.restore(file, directory / name, node_id=name, **options) for name in names]


def machines_in(file):
    with BackupReader(str(file)) as backup:
        for shard in backup.parts.keys() - {0}:
            machine = shard_machine()
            machine.restore(backup.pieces(shard))
            yield machine.inner
