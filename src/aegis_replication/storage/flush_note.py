"""The bytes of the flush note, which says how far the log was flushed.

Records say so too, but damage to the log's last page destroys them together with the writes that they vouch for. The
note is in a segment's first page, which holds no record.
"""

from struct import Struct as Layout
from typing import Final
from zlib import crc32

from aegis_replication.storage.records import Position

FLUSH_NOTE_OFFSET: Final = 512
_LAYOUT = Layout("<QI")  # position, checksum


def pack_flush_note(seed: int, position: Position) -> bytes:
    """Return the note that everything before `position` is durable."""
    return _LAYOUT.pack(position, crc32(position.to_bytes(8, "little"), seed))


def read_flush_note(seed: int, data: bytes) -> Position:
    """Return the position in the note of the segment `data`; 0 if it has no intact note."""
    note = data[FLUSH_NOTE_OFFSET : FLUSH_NOTE_OFFSET + _LAYOUT.size]
    position = int.from_bytes(note[:8], "little")
    return position if note == pack_flush_note(seed, position) else 0
