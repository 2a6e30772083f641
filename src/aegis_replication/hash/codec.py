"""The canonical, platform-independent encoding of placements."""

from typing import Any

import msgspec

from aegis_replication.errors import CorruptPlacement
from aegis_replication.hash.envelope import Envelope

MAGIC = b"AEGP"
VERSION = 1


class Payload(msgspec.Struct, frozen=True, array_like=True):
    """The body of an encoded placement. Lists are in canonical order, so equal placements have equal bytes."""

    algorithm: str
    hash_function: str
    parameters: list[tuple[str, int | float]]
    nodes: list[tuple[str, float, list[tuple[str, str]]]]
    history: list[Any]


ENVELOPE = Envelope(MAGIC, VERSION, "placement", Payload, CorruptPlacement)
