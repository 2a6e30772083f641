"""The format of a snapshot file: the layouts of its parts, and its head. docs/internals/data-files.md has the table."""

from struct import Struct as Layout
from typing import Final
from zlib import crc32

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import WrongIdentity
from aegis_replication.log import EntryId, SnapshotMeta

PIECE_BYTES_MAX: Final = 256 * 1024 * 1024
META_BYTES_MAX: Final = 16 * 1024 * 1024
MAGIC: Final = b"AEGISNAP"
FORMAT_VERSION: Final = 1
"""The format of snapshot files. Followers and backups get the same bytes, and may be read by earlier programs."""

FORMAT_CHECKPOINT: Final = 2
"""The same layout, with pieces that may refer to the node's disk store. Such a file never leaves its directory."""

HEAD: Final = Layout("<8sHHII")  # magic, format version, 0, group, bytes of the meta
CHECKSUM: Final = Layout("<I")
PIECE: Final = Layout("<II")  # bytes and checksum of the piece that follows; 0 and 0: the trailer begins here
# 0, 0, number of pieces, their bytes, checksum of the head and all pieces' heads. The trailer's own checksum follows.
TRAILER: Final = Layout("<IIQQI")
TRAILER_BYTES: Final = TRAILER.size + CHECKSUM.size


class _Owner(SnapshotMeta, frozen=True):
    """The array in a snapshot's head: the meta, then the cluster. Programs that know only the meta skip the rest."""

    cluster: str = ""  # "" in files of programs that didn't name the cluster


def snapshot_name(group: GroupId, snapshot: EntryId, kind: str = "snap") -> str:
    """Return a snapshot's file name. It is made of numbers, so nothing that a peer sends can name another directory."""
    return f"{group}-{snapshot.term}-{snapshot.index}.{kind}"


def seal(data: bytes) -> bytes:
    """Return `data` with its checksum at the end."""
    return data + CHECKSUM.pack(crc32(data))


def is_sealed(data: bytes) -> bool:
    """Return whether `data` ends with the checksum of the preceding bytes."""
    return CHECKSUM.pack(crc32(data[: -CHECKSUM.size])) == data[-CHECKSUM.size :]


def pack_head(group: GroupId, meta: SnapshotMeta, cluster: str, version: int = FORMAT_VERSION) -> bytes:
    """Return the head of a snapshot file."""
    packed = msgspec.msgpack.encode((*msgspec.structs.astuple(meta), cluster))
    return seal(HEAD.pack(MAGIC, version, 0, group, len(packed)) + packed)


def as_bytes(piece: bytes) -> bytes:
    """Return a machine's piece as bytes, because the `len` of another buffer may count larger items."""
    return piece if type(piece) is bytes else memoryview(piece).tobytes()


class Framing:
    """Makes the heads of a snapshot's pieces and its trailer, for a file that begins with `head`."""

    def __init__(self, head: bytes) -> None:
        self._file_checksum, self._piece_count, self._piece_bytes = crc32(head), 0, 0

    def piece_head(self, piece: bytes) -> bytes:
        """Count the next piece, and return the bytes that stand before it."""
        head = PIECE.pack(len(piece), crc32(piece))
        self._file_checksum = crc32(head, self._file_checksum)
        self._piece_count += 1
        self._piece_bytes += len(piece)
        return head

    def trailer(self) -> bytes:
        """Return the bytes after the last piece."""
        return seal(TRAILER.pack(0, 0, self._piece_count, self._piece_bytes, self._file_checksum))


def unpack_meta(packed: bytes) -> tuple[SnapshotMeta, str]:
    """Return the meta and the cluster's name from the array in a head. Raises msgspec's errors."""
    return msgspec.msgpack.decode(packed, type=SnapshotMeta), msgspec.msgpack.decode(packed, type=_Owner).cluster


def check_owner(where: str, *, group: GroupId, cluster: str, found_group: GroupId, found_cluster: str) -> None:
    """Raise WrongIdentity if a snapshot is of another group or cluster. "" as a cluster's name matches any."""
    if found_group != group:
        raise WrongIdentity(
            f"{where} holds group {found_group}, not group {group}: it was not used; replace it with the correct file"
        )
    if cluster and found_cluster and found_cluster != cluster:
        raise WrongIdentity(
            f"{where} belongs to cluster {found_cluster!r}, but this directory to cluster {cluster!r}: it was not "
            "used; replace it with the correct file, or restore it as a backup"
        )
