"""One group's replicated log: entry encoding, the in-memory log, and the records exchanged with storage."""

from aegis_replication.log.frames import (
    ENTRY_FORMATS,
    FORMAT_COORDINATION,
    FORMAT_COUNTED_SPLITS,
    FORMAT_HIGHEST,
    FORMAT_LOWEST,
    FORMAT_QUEUES,
    FRAME_HEADER_BYTES,
    NOTHING,
    Entry,
    EntryId,
    FrameHeader,
    Kind,
    check_format,
    decode_entry,
    frame_checksum,
    make_entry,
    read_frame_header,
)
from aegis_replication.log.replicated import ReplicatedLog
from aegis_replication.log.stored import HardState, LogWrite, RecoveredGroup, SnapshotMeta

__all__ = [
    "ENTRY_FORMATS",
    "FORMAT_COORDINATION",
    "FORMAT_COUNTED_SPLITS",
    "FORMAT_HIGHEST",
    "FORMAT_LOWEST",
    "FORMAT_QUEUES",
    "FRAME_HEADER_BYTES",
    "NOTHING",
    "Entry",
    "EntryId",
    "FrameHeader",
    "HardState",
    "Kind",
    "LogWrite",
    "RecoveredGroup",
    "ReplicatedLog",
    "SnapshotMeta",
    "check_format",
    "decode_entry",
    "frame_checksum",
    "make_entry",
    "read_frame_header",
]
