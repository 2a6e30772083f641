"""Backups of a running cluster: the leaders freeze their states, and the client copies them in chunks into a file."""

import asyncio
import os
from contextlib import suppress
from typing import Final

from aegis_replication._base.arguments import encoding_text
from aegis_replication._base.ids import CATALOG_GROUP, DATA_GROUP
from aegis_replication._client.base import ClientBase
from aegis_replication._client.dispatcher import Dispatcher
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.backup_head import BackupHead, Exported
from aegis_replication._core.protocol.backup_head import OnBackup as OnBackup
from aegis_replication.errors import DeadlineExceeded

BACKUP_SECONDS: Final = 3600.0
"""The default timeout of a whole backup."""


class BackupClient(ClientBase):
    """The backup and export methods of Client."""

    async def backup(
        self,
        path: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        on_progress: OnBackup | None = None,
        timeout: float = BACKUP_SECONDS,
    ) -> BackupHead:
        """Back up all data of the cluster to the file at `path`, and return the backup's header.

            head = await db.backup("orders.backup")
            print(head.cluster, head.snapshot_bytes)

        The backup contains every write acknowledged before the call. Reads and writes continue during the backup.
        `restore` creates a new cluster from the file. Users, leases and CRDT objects are included, except for updates
        of objects that only an unreachable member has: `head.objects_missing` names such members.

        * `overwrite=True` replaces an existing file. A symbolic link is followed.
        * `on_progress` is called with the bytes copied so far and the total, which is an estimate until the last call.
        * `timeout` covers the whole backup, and defaults to one hour.

        The file gets its name when it is complete and verified. The nodes need no free space, except for the
        checkpoints of a storage engine. If a node is lost or a chunk is corrupt, the backup restarts automatically.

        A backup of a sharded cluster is a consistent snapshot of all shards, with no partial transactions. Writes pause
        for about one commit while the leaders freeze their states.

        Raises StorageError if the file exists or can't be written. Raises Unavailable or DeadlineExceeded if no leader
        replies at the start within the client's default timeout, or if `timeout` expires.
        """
        from aegis_replication._client.admin.backup_copy import BackupCopy, until

        with encoding_text("path"):
            os.fsencode(path)
        deadline = self._deadline(timeout)
        head = await BackupCopy(self._dispatcher).save(os.fspath(path), overwrite, on_progress, timeout)
        with suppress(DeadlineExceeded):
            async with until(deadline):
                await report_backup(self._dispatcher)
        return head

    async def export_sqlite(
        self,
        path: str | os.PathLike[str],
        *,
        shard: int | None = None,
        overwrite: bool = False,
        on_progress: OnBackup | None = None,
        timeout: float = BACKUP_SECONDS,
    ) -> Exported:
        """Write the tables of an `SQLiteEngine` to an ordinary SQLite file, as of one moment, and describe that file.

            await db.export_sqlite("app.db")

        The export is made from a backup, so it needs the role admin, and writes continue meanwhile. The file gets its
        name when it is complete. Its directory needs room for twice the data.

        Shards are merged. A shared table is written once, and named in `shared_tables`. Of any other table, all rows
        are written. But a row of a local table that is equal in shards from one split is taken for inherited: it is
        written once, and its table is named in `inherited_tables`.

        * `shard` is the id of the only shard to export.
        * `overwrite=True` replaces an existing file.
        * `on_progress` is called with the work done and the total of each step, also from another thread.
        * `timeout` limits the wait for a split's pruning, and then the copying. It defaults to one hour.

        Raises InvalidArgument if the cluster has no SQLiteEngine, or if its shards can't be merged, as when they repeat
        a key, or if the values of such a row also occur under another row id, so that each half may have written it.
        The other errors are those of `backup`.
        """
        from aegis_replication._client.admin.sqlite_export.exporting import export_sqlite

        with encoding_text("path"):
            os.fsencode(path)
        report = on_progress or (lambda done, total: None)
        return await export_sqlite(
            self._dispatcher,
            os.fspath(path),
            shard=shard,
            overwrite=overwrite,
            on_step=lambda _, done, total: report(done, total),
            timeout=timeout,
        )


async def report_backup(dispatcher: Dispatcher) -> None:
    """Tell the nodes that a backup has succeeded, for their metrics. Absent nodes and older ones are ignored."""
    group = CATALOG_GROUP if dispatcher.exchange.links.is_sharded else DATA_GROUP
    request = (wire.BACKUP, group, wire.BACKUP_DONE, "report a backup")
    asked = [dispatcher.exchange.ask_node(address, *request) for address in dispatcher.routes.all_addresses()]
    await asyncio.gather(*asked, return_exceptions=True)
