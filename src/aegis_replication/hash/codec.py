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


_envelope = Envelope(MAGIC, VERSION, "placement", Payload, CorruptPlacement)


def encode(payload: Payload) -> bytes:
    """Encode a payload in the placement envelope."""
    return _envelope.seal(payload)


def decode(encoded: bytes) -> Payload:
    """Decode a payload. Raises CorruptPlacement, or IncompatibleVersion for another format version."""
    return _envelope.open(encoded)
