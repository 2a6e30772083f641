"""The encoding of a partitioning: its strategy, its settings and, for a map, its range boundaries."""

from typing import Any

import msgspec

from aegis_replication.errors import CorruptPartitioning
from aegis_replication.hash.envelope import Envelope

MAGIC = b"AEGS"
VERSION = 1


class Payload(msgspec.Struct, frozen=True, array_like=True):
    """The body of an encoded partitioning. Keys use the platform-independent key encoding."""

    strategy: str
    columns: list[str]
    # The strategy's arguments other than its columns, sorted by name.
    settings: list[tuple[str, Any]]
    # The start of each range except the first. None for a strategy without a map.
    cuts: list[bytes] | None


_envelope = Envelope(MAGIC, VERSION, "partitioning", Payload, CorruptPartitioning)


def encode(payload: Payload) -> bytes:
    """Encode a payload in the partitioning envelope."""
    return _envelope.seal(payload)


def decode(encoded: bytes) -> Payload:
    """Decode a payload. Raises CorruptPartitioning, or IncompatibleVersion for another format version."""
    return _envelope.open(encoded)
