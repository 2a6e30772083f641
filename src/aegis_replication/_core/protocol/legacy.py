"""The BACKUP requests that copy a snapshot's file, which clients and nodes up to release 0.2.0 need."""

from typing import Final

import msgspec

from aegis_replication._base.typed_decoders import decoder_of
from aegis_replication.errors import ProtocolError
from aegis_replication.log import EntryId


def encode_backup_read(snapshot: EntryId, offset: int) -> bytes:
    """Return the body of a BACKUP that asks for a part of a snapshot's file. An empty body asks for a new snapshot."""
    return msgspec.msgpack.encode((snapshot.term, snapshot.index, offset))


def decode_backup_read(body: bytes) -> tuple[EntryId, int]:
    """Return which snapshot a BACKUP asks for, and from which byte on. Raises ProtocolError for anything else."""
    term, index, offset = _decode_backup_read(body)
    if min(term, index, offset) < 0 or max(term, index, offset) >= 1 << 63:
        raise ProtocolError(f"invalid backup request for snapshot {term}:{index} from byte {offset}")
    return EntryId(term, index), offset


_decode_backup_read: Final = decoder_of(tuple[int, int, int], "malformed request for a backup")
