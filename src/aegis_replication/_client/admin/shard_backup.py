"""Backups of a sharded cluster: all leaders freeze their states at one moment, and the client copies them in turn."""

import asyncio
import time
from collections.abc import Callable

from aegis_replication import __version__
from aegis_replication._base.ids import CATALOG_GROUP, GroupId
from aegis_replication._client.admin.file_work import in_thread
from aegis_replication._client.admin.frozen_copy import RETRY_SECONDS, TRANSIENT_ERRORS, FrozenCopy
from aegis_replication._client.admin.object_backup import ObjectBackup
from aegis_replication._client.rpc.exchange import ASK_SECONDS, Exchange
from aegis_replication._client.rpc.routes import RouteTable
from aegis_replication._core.protocol.backup_head import BackupHead
from aegis_replication.errors import Unavailable, Unusable
from aegis_replication.shard.backups import (
    PAUSE_MS,
    PAUSE_MS_MAX,
    Find,
    Leading,
    Part,
    Pause,
    Resume,
    check_coverage,
    choose_leaders,
)
from aegis_replication.storage.backup_file import BackupWriter


class ShardBackup:
    """One backup into `file`. `seconds` is the time for finding and pausing all leaders, and for each chunk."""

    def __init__(
        self,
        exchange: Exchange,
        routes: RouteTable,
        file: BackupWriter,
        seconds: float,
        on_progress: Callable[[int, int], None] | None,
    ) -> None:
        self._exchange, self._routes, self._file, self._seconds = exchange, routes, file, seconds
        self._on_progress = on_progress or (lambda done, total: None)
        self._loop = asyncio.get_running_loop()
        self._shards: set[GroupId] = set()  # that any node has named
        self._pause_ms = PAUSE_MS
        self.obstacle = ""  # why the last attempt failed, until the leaders have frozen their states

    async def take(self, objects: ObjectBackup) -> BackupHead:
        """Write the file, and return its head. Raises Unavailable if the leaders can't be paused together."""
        give_up_at = self._loop.time() + self._seconds
        while True:
            head, shards = None, len(self._shards)
            attempt = FrozenCopy(self._exchange, self._file, self._seconds, self._on_progress)
            try:
                head = await self._freeze(attempt)
                self.obstacle = ""
                await attempt.copy(objects.describe(head))
                break
            except Unusable:
                raise
            except TRANSIENT_ERRORS as error:
                self.obstacle = str(error)
                # A node that was lost during a long copy, or one split after another, doesn't use up the time.
                if head is not None or 0 < shards < len(self._shards):
                    give_up_at = self._loop.time() + self._seconds
                elif self._loop.time() >= give_up_at or self._exchange.is_closed:
                    raise Unavailable(
                        f"make a backup: {error}. Nothing was written: `aegis status` names the nodes that are missing"
                        " and the replicas that have halted"
                    ) from None
            finally:
                await attempt.release()
            self._routes.refresh(ASK_SECONDS)
            await asyncio.sleep(RETRY_SECONDS)
        head = await in_thread(objects.finish, self._file)
        self._on_progress(head.snapshot_bytes, head.snapshot_bytes)
        return head

    async def _freeze(self, attempt: FrozenCopy) -> BackupHead:
        """Freeze all groups at one point in time, and return the backup's header."""
        found = await attempt.ask_all(self._routes.all_addresses(), Find(attempt.number), Leading)
        self._shards.update(*(each.shards for each in found.values()))
        leaders = choose_leaders(found)
        attempt.parts = {address: [] for address in leaders}
        pause_ms, began = self._pause_ms, self._loop.time()
        try:
            pauses = [attempt.ask(at, Pause(attempt.number, leaders[at], pause_ms), list[Part]) for at in leaders]
            attempt.parts = dict(zip(leaders, await asyncio.gather(*pauses), strict=True))
            now_ms = time.time_ns() // 1_000_000
            await asyncio.gather(*(attempt.ask(address, Resume(attempt.number), None) for address in leaders))
        finally:
            if self._loop.time() - began >= pause_ms / 1000:
                self._pause_ms = min(2 * pause_ms, PAUSE_MS_MAX)
        parts = attempt.in_order()
        check_coverage(part for _, part in parts)
        address, catalog = parts[0]
        _, status = await self._exchange.ask_status(address, self._seconds)
        whose = (status.cluster, status.node, CATALOG_GROUP)
        return BackupHead(*whose, *catalog.meta.id, now_ms, 0, __version__, shards=len(parts) - 1)
