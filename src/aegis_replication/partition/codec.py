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


ENVELOPE = Envelope(MAGIC, VERSION, "partitioning", Payload, CorruptPartitioning)
