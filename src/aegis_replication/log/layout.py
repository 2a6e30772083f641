"""The sizes of the log's segments and records. Storage lays out its files by them, and leaders limit their entries."""

from struct import Struct as Layout
from typing import Final

SEGMENT_BYTES: Final = 16 * 1024 * 1024
RECORDS_START: Final = 4096
"""The offset of a segment's first record. The header has a page of its own."""

ALIGNMENT: Final = 16

# magic, segment, offset, type, flags, reserved, flushed before, body bytes, previous record's checksum, body's checksum
FIELDS = Layout("<IIIBBHQIII")
HEADER_CHECKSUM = Layout("<I")
HEADER_BYTES: Final = FIELDS.size + HEADER_CHECKSUM.size


def record_bytes(body_bytes: int) -> int:
    """Return how many bytes a record with such a body takes, with its header and padding."""
    return (HEADER_BYTES + body_bytes + ALIGNMENT - 1) & -ALIGNMENT


END_BYTES: Final = record_bytes(0)
"""Kept free at each segment's end, for its END record."""


def entry_bytes_max(segment_bytes: int) -> int:
    """Return the size of the largest frame that fits into a segment of `segment_bytes`."""
    return segment_bytes - RECORDS_START - END_BYTES - HEADER_BYTES
