"""Write disk-store-1.tar.xz: a node with two shards on the disk store, stopped soon after a split. Never replace it."""

import asyncio
import tarfile
import tempfile
from pathlib import Path

import aegis_replication as aegis
from aegis_replication.cluster import Cluster
from aegis_replication.shard.catalog import Sharding
from aegis_replication.storage._disk_store.disk_store import DiskStore
from aegis_replication.storage.directory import DirectoryStorage


async def fill(directory: str) -> None:
    shards = Sharding("range", shard_count=1, replication_factor=1)
    async with aegis.open(directory, store="disk", shards=shards, host="h1") as db:
        for number in range(100):
            await db.put(f"{number:02}", str(number))
        await Cluster(db).split(2)
        await asyncio.sleep(3)  # for the checkpoints
        await db.increment("00")
        await db.delete("99")
        await asyncio.sleep(0.2)  # for the undo records


if __name__ == "__main__":
    DirectoryStorage.open.__kwdefaults__["segment_bytes"] = 256 * 1024
    DiskStore.absorb_layers = lambda store: False
    with tempfile.TemporaryDirectory() as made:
        asyncio.run(fill(made))
        with tarfile.open(Path(__file__).with_name("disk-store-1.tar.xz"), "x:xz") as archive:
            archive.add(made, "n1", filter=lambda file: None if file.name.endswith("/LOG") else file)
