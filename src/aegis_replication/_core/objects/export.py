"""The export format: a copy of all objects with a version and a checksum. See docs/internals/data-files.md."""

from collections.abc import Iterable
from typing import Final
from zlib import crc32

import msgspec

from aegis_replication._core.objects.lifecycle import Lifecycle
from aegis_replication._core.objects.records import Piece, metadata_in
from aegis_replication.errors import UNDECODABLE, IncompatibleVersion, UndecodableBytes

MAGIC: Final = b"AEGISOBJ"
_HEAD: Final = MAGIC + b"\x01"  # format 1
_CHECKSUM_BYTES: Final = 4


def encode_export(pieces: list[Piece]) -> bytes:
    """Return a whole copy as an export."""
    content = _HEAD + msgspec.msgpack.encode(pieces)
    return content + crc32(content).to_bytes(_CHECKSUM_BYTES, "little")


def decode_export(export: object) -> list[Piece]:
    """Return the pieces of an export. Raises UndecodableBytes or IncompatibleVersion."""
    if not isinstance(export, bytes) or not export.startswith(MAGIC):
        raise UndecodableBytes(
            "not an export of CRDT objects: give the output of `aegis crdt export` or export_crdts()"
        )
    content = memoryview(export)[:-_CHECKSUM_BYTES]
    if crc32(content) != int.from_bytes(export[-_CHECKSUM_BYTES:], "little"):
        raise UndecodableBytes("the export is damaged or truncated: use another copy")
    if not export.startswith(_HEAD):
        raise IncompatibleVersion(f"the export has format {export[len(MAGIC)]}: import it with a newer version")
    try:
        pieces = msgspec.msgpack.decode(content[len(_HEAD) :], type=list[Piece])
    except UNDECODABLE as error:
        raise UndecodableBytes(f"the export is malformed ({error}): export again") from None
    if not pieces or pieces[-1].seen is None:
        raise UndecodableBytes("the export is incomplete: export again")
    return pieces


def count_objects(pieces: Iterable[Piece]) -> int:
    """Return the number of objects in a copy, without the deleted ones."""
    ends = ((metadata_in(last), marks) for piece in pieces for _, last, marks in piece.slices if marks is not None)
    return sum(not isinstance(metadata, Lifecycle) or bool(metadata.writers(marks)) for metadata, marks in ends)
