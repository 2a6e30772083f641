"""A node keeps a snapshot for a backup only while the client reads it."""

import asyncio
from unittest.mock import Mock

from aegis_replication._core.protocol import wire
from aegis_replication._server.runtime.backup_work import IDLE_TIMEOUT_SECONDS, BackupWork
from aegis_replication.log import EntryId
from aegis_replication.storage.base import Identity
from aegis_replication.storage.memory import MemoryStorage
from tests.support.virtual_time import run


def test_snapshot_is_released_after_a_backup_that_took_longer_than_the_idle_timeout():
    async def main():
        loop, file = asyncio.get_running_loop(), Mock(size=3, read=lambda offset, size: b"x")
        storage, snapshots = MemoryStorage(Identity("tests", "n1", 1)), Mock(hold=lambda group, snapshot: file)
        work = BackupWork(storage, loop, lambda group: snapshots, clock=loop.time)

        for offset in range(file.size):
            work.answer(1, 1, wire.encode_backup_read(EntryId(1, 5), offset))
            await asyncio.sleep(0.4 * IDLE_TIMEOUT_SECONDS)
        file.close.assert_not_called()

        await asyncio.sleep(2 * IDLE_TIMEOUT_SECONDS)
        file.close.assert_called_once()

    run(main())
