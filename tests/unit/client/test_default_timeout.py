"""A client's `timeout` behaves as an ordinary attribute."""

import copy
import gc
from unittest.mock import patch

import aegis_replication as aegis


async def test_patched_timeout_is_restored() -> None:
    async with aegis.open(timeout=60) as db:
        with patch.object(db, "timeout", 1):
            assert db.timeout == 1

        assert db.timeout == 60


async def test_copy_of_a_client_has_its_own_timeout() -> None:
    async with aegis.open(timeout=60) as db:
        patient = copy.copy(db)
        patient.timeout = 120

        assert [await patient.increment("count"), await db.increment("count")] == [1, 2]
        assert (db.timeout, patient.timeout) == (60, 120)


async def test_dropped_copy_leaves_its_client_open() -> None:
    async with aegis.open(listen="127.0.0.1:0") as node, aegis.connect(node.node.client_ports[1].address) as db:
        await copy.copy(db).increment("count")
        gc.collect()

        assert await db.increment("count") == 2
