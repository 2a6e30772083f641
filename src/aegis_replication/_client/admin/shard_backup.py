"""Backups of a sharded cluster: all leaders freeze their states at one moment, and the client copies them in turn."""

import asyncio
import time
from collections.abc import Callable, Iterable
from random import SystemRandom
from typing import Any, Final
from zlib import crc32

import msgspec

from aegis_replication import __version__
from aegis_replication._base.ids import CATALOG_GROUP, GroupId
from aegis_replication._base.typed_decoders import decoder_of
from aegis_replication._client.admin.file_work import in_thread
from aegis_replication._client.admin.object_backup import ObjectBackup
from aegis_replication._client.rpc.exchange import ASK_SECONDS, Exchange
from aegis_replication._client.rpc.routes import RouteTable
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.backup_head import BackupHead
from aegis_replication.errors import AegisError, DeadlineExceeded, Unavailable
from aegis_replication.shard.backups import (
    KEPT_MS,
    PAUSE_MS,
    PAUSE_MS_MAX,
    BackupRequest,
    Chunk,
    Find,
    Leading,
    Part,
    Pause,
    Read,
    Release,
    Resume,
    check_coverage,
    choose_leaders,
)
from aegis_replication.storage.backup_file import BackupWriter
from aegis_replication.storage.snapshot_format import PIECE_BYTES_MAX

_KEEPALIVE_SECONDS: Final = KEPT_MS / 1000 / 6  # interval of keepalives to the nodes whose parts aren't copied yet
_RETRY_SECONDS: Final = 0.2  # between attempts, so that writes can proceed
_TRANSIENT_ERRORS: Final = (Unavailable, DeadlineExceeded)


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
        # Of the present attempt: its number, the addresses of the nodes that were asked to pause, and their parts.
        self._number = 0
        self._parts: dict[str, list[Part]] = {}
        self._shards: set[GroupId] = set()  # that any node has named
        self._pause_ms = PAUSE_MS
        self._keepalive_at = 0.0

    async def take(self, objects: ObjectBackup) -> BackupHead:
        """Write the file, and return its head. Raises Unavailable if the leaders can't be paused together."""
        give_up_at = self._loop.time() + self._seconds
        while True:
            head, shards = None, len(self._shards)
            try:
                head = await self._freeze()
                await self._copy(objects.describe(head))
                break
            except _TRANSIENT_ERRORS as error:
                # A node that was lost during a long copy, or one split after another, doesn't use up the time.
                if head is not None or 0 < shards < len(self._shards):
                    give_up_at = self._loop.time() + self._seconds
                elif self._loop.time() >= give_up_at or self._exchange.is_closed:
                    raise Unavailable(
                        f"make a backup: {error}. Nothing was written: `aegis status` names the nodes that are missing"
                    ) from None
            finally:
                await self._ask_all(self._parts, Release(self._number), None)
            self._routes.refresh(ASK_SECONDS)
            await asyncio.sleep(_RETRY_SECONDS)
        head = await in_thread(objects.finish, self._file)
        self._on_progress(head.snapshot_bytes, head.snapshot_bytes)
        return head

    async def _freeze(self) -> BackupHead:
        """Freeze all groups at one point in time, and return the backup's header."""
        self._number, self._parts = SystemRandom().getrandbits(63), {}
        found = await self._ask_all(self._routes.all_addresses(), Find(self._number), Leading)
        self._shards.update(*(each.shards for each in found.values()))
        leaders = choose_leaders(found)
        self._parts = {address: [] for address in leaders}
        pause_ms, began = self._pause_ms, self._loop.time()
        try:
            pauses = [self._ask(at, Pause(self._number, leaders[at], pause_ms), list[Part]) for at in leaders]
            self._parts = dict(zip(leaders, await asyncio.gather(*pauses), strict=True))
            now_ms = time.time_ns() // 1_000_000
            await asyncio.gather(*(self._ask(address, Resume(self._number), None) for address in leaders))
        finally:
            if self._loop.time() - began >= pause_ms / 1000:
                self._pause_ms = min(2 * pause_ms, PAUSE_MS_MAX)
        self._keepalive_at = self._loop.time() + _KEEPALIVE_SECONDS
        parts = self._in_order()
        check_coverage(part for _, part in parts)
        address, catalog = parts[0]
        _, status = await self._exchange.ask_status(address, self._seconds)
        whose = (status.cluster, status.node, CATALOG_GROUP)
        return BackupHead(*whose, *catalog.meta.id, now_ms, 0, __version__, shards=len(parts) - 1)

    def _in_order(self) -> list[tuple[str, Part]]:
        """Return all parts with the addresses of their nodes, the catalog first."""
        parts = [(address, part) for address, held in self._parts.items() for part in held]
        return sorted(parts, key=lambda each: each[1].group)

    async def _copy(self, head: BackupHead) -> None:
        """Copy one part after the other into the file."""
        parts = self._in_order()
        done, estimate = 0, sum(part.size_bytes for _, part in parts)
        await in_thread(self._file.begin, head)
        for address, part in parts:
            await in_thread(self._file.begin_part, part.group, part.meta)
            offset = 0
            while piece := await self._read_piece(address, part, offset):
                await in_thread(self._file.append_piece, piece)
                offset += len(piece)
                done += len(piece)
                self._on_progress(done, max(done, estimate))
            await in_thread(self._file.end_part)

    async def _read_piece(self, address: str, part: Part, offset: int) -> bytes:
        """Return the piece of a part that begins at `offset`; b"" after the last piece."""
        piece = bytearray()
        while len(piece) <= PIECE_BYTES_MAX:
            if self._loop.time() >= self._keepalive_at:
                self._keepalive_at = self._loop.time() + _KEEPALIVE_SECONDS
                await self._ask_all(self._parts, Find(self._number), Leading)
            chunk: Chunk = await self._ask(address, Read(self._number, part.group, offset + len(piece)), Chunk)
            piece += chunk.data
            if not piece or (chunk.checksum is not None and chunk.checksum == crc32(piece)):
                return bytes(piece)
            if chunk.checksum is not None or not chunk.data:
                break
        raise Unavailable(f"a chunk of group {part.group} from {address} is damaged")

    async def _ask(self, address: str, request: BackupRequest, result: Any) -> Any:
        """Send one node a request, and return its answer as a value of the type `result`."""
        seconds = {Find: None, Release: None, Read: self._seconds}.get(type(request), PAUSE_MS_MAX / 1000)
        body = msgspec.msgpack.encode(request)
        _, answer = await self._exchange.ask_node(address, wire.SHARD_BACKUP, CATALOG_GROUP, body, "backup", seconds)
        return decoder_of(result, f"malformed reply from {address} to a backup request")(answer)

    async def _ask_all(self, addresses: Iterable[str], request: Find | Release, result: Any) -> dict[str, Any]:
        """Send a request to all `addresses`, and return the replies. Raises the first refusal if no node replies."""
        answers: dict[str, Any] = {}
        refusals: list[AegisError] = []

        async def ask(address: str) -> None:
            """Record one node's reply or refusal."""
            try:
                answers[address] = await self._ask(address, request, result)
            except _TRANSIENT_ERRORS:
                pass
            except AegisError as error:
                refusals.append(error)

        await asyncio.gather(*map(ask, addresses))
        if refusals and not answers:
            raise refusals[0]
        return answers
