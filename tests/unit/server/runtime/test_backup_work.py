"""A node keeps a snapshot for a backup only while the client reads it."""

import asyncio
from unittest.mock import Mock

from aegis_replication._core.protocol.legacy import encode_backup_read
from aegis_replication._server.runtime.legacy import HOLDS_MAX, IDLE_TIMEOUT_SECONDS, BackupWork
from aegis_replication.log import EntryId
from aegis_replication.storage.base import Identity
from tests.support.virtual_time import run


def read_snapshots(loop, indexes):
    """Read a chunk of the snapshot at each index. Return the `BackupWork` and the files by index."""
    files = {index: Mock(size=1, read=lambda offset, size: b"x") for index in indexes}
    snapshots = Mock(checkpoints=dict, hold=lambda group, snapshot: files[snapshot.index])
    work = BackupWork(Mock(identity=Identity("tests", "n1", 1), snapshots=snapshots), loop, clock=lambda: 0.0)
    for index in indexes:
        work.answer(1, 1, encode_backup_read(EntryId(1, index), 0))
    return work, files


def test_least_recently_read_snapshot_is_released_at_the_limit():
    _, files = read_snapshots(Mock(), [*range(1, HOLDS_MAX + 1), 1, HOLDS_MAX + 1])

    assert [index for index, file in files.items() if file.close.called] == [2]


def test_stop_releases_all_snapshots_and_cancels_the_timer():
    loop = Mock()
    work, files = read_snapshots(loop, [1, 2])

    work.stop()

    assert [file.close.call_count for file in files.values()] == [1, 1]
    loop.call_later.return_value.cancel.assert_called_once()


def test_snapshot_is_released_after_a_backup_that_took_longer_than_the_idle_timeout():
    async def main():
        loop, file = asyncio.get_running_loop(), Mock(size=3, read=lambda offset, size: b"x")
        snapshots = Mock(checkpoints=dict, hold=lambda group, snapshot: file)
        storage = Mock(identity=Identity("tests", "n1", 1), snapshots=snapshots)
        work = BackupWork(storage, loop, clock=loop.time)

        for offset in range(file.size):
            work.answer(1, 1, encode_backup_read(EntryId(1, 5), offset))
            await asyncio.sleep(0.4 * IDLE_TIMEOUT_SECONDS)
        file.close.assert_not_called()

        await asyncio.sleep(2 * IDLE_TIMEOUT_SECONDS)
        file.close.assert_called_once()

    run(main())
