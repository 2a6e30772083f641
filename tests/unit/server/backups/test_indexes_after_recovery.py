"""A recovery can leave each shard at another moment, so it must not keep an index sealed."""

import asyncio
from random import Random
from unittest.mock import patch

import msgspec

import aegis_replication as aegis
from aegis_replication._keys.machine import KeyValueMachine
from aegis_replication._server.offline.recovering_shards import recover_shards
from tests.support.stored_shards import _quick_disks, started  # noqa: F401
from tests.support.virtual_nodes import _nodes_in_virtual_time  # noqa: F401
from tests.support.virtual_time import run


class User(msgspec.Struct):
    email: str


def test_lookup_finds_a_marked_record_although_a_recovery_has_lost_the_flags(tmp_path):
    def users_of(db):
        return db.collection("user/", User, indexes=[aegis.Index("email")])

    async def main():
        with patch.object(KeyValueMachine, "_flag_status", lambda machine, command: None):  # as if these were lost
            async with aegis.LocalCluster(3, shards=2, directory=tmp_path, seed=1, timeout=30.0) as cluster:
                await users_of(db := cluster.client()).build_indexes()
                await db.collection("user/", User).put("ada", User("a@example.org"))
                await asyncio.sleep(0.5)
            recover_shards([tmp_path / "n3"], now_ms=0, random=Random(1))

        async with started(tmp_path, "n3") as db:
            await asyncio.sleep(1.0)
            assert [each.key for each in await users_of(db).find(email="a@example.org")] == ["ada"]

    run(main())
