"""The backup of a cluster whose leader runs release 0.2.0 or earlier, and can't freeze its state."""

import time
from collections.abc import Awaitable, Callable
from typing import TypeAlias

from aegis_replication import __version__
from aegis_replication._base.ids import DATA_GROUP
from aegis_replication._base.typed_decoders import decoder_of
from aegis_replication._client.admin.file_work import in_thread
from aegis_replication._client.admin.object_backup import ObjectBackup
from aegis_replication._core.protocol import wire
from aegis_replication._core.protocol.backup_head import BackupHead, OnBackup
from aegis_replication._core.protocol.legacy import encode_backup_read
from aegis_replication.log import EntryId
from aegis_replication.storage.backup_file import BackupWriter

AskLeader: TypeAlias = Callable[[int, bytes, float], Awaitable[tuple[str, bytes]]]
"""Sends the leader a request's kind and body before a deadline. Returns the address that answers, and its answer."""

_decode_snapshot_id = decoder_of(tuple[int, int], "malformed reply to a backup request")
_decode_chunk = decoder_of(tuple[int, bytes, str, str], "malformed chunk of a backup")


async def copy_snapshot(
    ask_leader: AskLeader, objects: ObjectBackup, file: BackupWriter, deadline: float, on_progress: OnBackup | None
) -> BackupHead | None:
    """Have the leader save a snapshot, and copy that to `file`. None if it is gone, or another node leads."""
    _, reply = await ask_leader(wire.BACKUP, b"", deadline)
    snapshot = EntryId(*_decode_snapshot_id(reply))
    head: BackupHead | None = None
    offset = 0
    while head is None or offset < head.snapshot_bytes:
        _, reply = await ask_leader(wire.BACKUP, encode_backup_read(snapshot, offset), deadline)
        total, data, cluster, node = _decode_chunk(reply)
        if not data or (head is not None and (total, node) != (head.snapshot_bytes, head.node)):
            return None
        if head is None:
            now_ms = time.time_ns() // 1_000_000
            head = BackupHead(cluster, node, DATA_GROUP, snapshot.term, snapshot.index, now_ms, total, __version__)
            await in_thread(file.begin, objects.describe(head))
        await in_thread(file.append, data)
        offset += len(data)
        if on_progress is not None:
            on_progress(offset, total)
    return head
