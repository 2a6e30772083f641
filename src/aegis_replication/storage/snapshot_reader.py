"""Reading a snapshot's file in order. Each piece is verified, and at the end the whole."""

from collections.abc import Iterator
from zlib import crc32

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import UNDECODABLE, CorruptRecord, IncompatibleVersion
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.files import Files
from aegis_replication.storage.snapshot_format import (
    CHECKSUM,
    FORMAT_CHECKPOINT,
    FORMAT_VERSION,
    HEAD,
    MAGIC,
    META_BYTES_MAX,
    PIECE,
    PIECE_BYTES_MAX,
    TRAILER,
    TRAILER_BYTES,
    is_sealed,
    unpack_meta,
)


class SnapshotReader:
    """An open snapshot file. Its head and trailer are verified at once, the rest while `pieces` reads it."""

    def __init__(self, files: Files, path: str, *, part: tuple[int, int, int] | None = None) -> None:
        """`part` names a snapshot within a file that the caller keeps open: its handle, the first byte, and the size.

        All other offsets, also in errors, are counted from that byte. Raises CorruptRecord for a damaged head or
        trailer, and IncompatibleVersion for a later format.
        """
        self._files, self.path, self._owns_file = files, path, part is None
        self._handle, self._start_offset, self.size = part or (files.open(path, "read"), 0, 0)
        try:
            if part is None:
                self.size = files.size(self._handle)
            self.group, self.meta, self.cluster, self._head = self._read_head()
            self.piece_count, self.piece_bytes, self._file_checksum = self._read_trailer()
        except BaseException:
            self.close()
            raise

    def _read_head(self) -> tuple[GroupId, SnapshotMeta, str, bytes]:
        """Return the group, the meta, the cluster's name, and the bytes of the head."""
        fixed = self._read(HEAD.size, 0)
        if len(fixed) < HEAD.size or not fixed.startswith(MAGIC):
            raise CorruptRecord(self.path, 0, f"a snapshot beginning with {MAGIC!r}", f"{fixed[:8]!r}")
        _, version, _, group, meta_bytes = HEAD.unpack(fixed)
        rest = self._read(min(meta_bytes, META_BYTES_MAX) + CHECKSUM.size, HEAD.size)
        head = fixed + rest
        if len(head) != HEAD.size + meta_bytes + CHECKSUM.size or not is_sealed(head):
            found = f"checksum {crc32(head[: -CHECKSUM.size]):08x}"
            raise CorruptRecord(self.path, 0, "a header with a valid checksum", found)
        self.is_checkpoint = version == FORMAT_CHECKPOINT
        highest = FORMAT_CHECKPOINT if self._owns_file else FORMAT_VERSION  # a backup holds no checkpoints
        if version > highest:
            raise IncompatibleVersion(
                f"{self.path} has format {version}, but this release supports 1 to {highest}: open it with a newer "
                "release"
            )
        try:
            return group, *unpack_meta(rest[: -CHECKSUM.size]), head
        except UNDECODABLE as error:
            raise CorruptRecord(self.path, HEAD.size, "a snapshot's meta", str(error)) from None

    def _read_trailer(self) -> tuple[int, int, int]:
        """Return the number of pieces, their bytes, and the checksum of the whole."""
        start = self.size - TRAILER_BYTES
        data = self._read(TRAILER_BYTES, start) if start >= len(self._head) else b""
        if len(data) < TRAILER_BYTES or not is_sealed(data):
            raise CorruptRecord(self.path, max(start, 0), "a trailer with a valid checksum", f"{len(data)} bytes, none")
        _, _, count, piece_bytes, whole = TRAILER.unpack_from(data)
        if len(self._head) + count * PIECE.size + piece_bytes != start:
            raise CorruptRecord(self.path, start, f"{count} pieces of {piece_bytes} bytes", f"{self.size} bytes in all")
        return count, piece_bytes, whole

    def pieces(self) -> Iterator[bytes]:
        """Yield the pieces in order, each verified, and verify the whole after the last. Raises CorruptRecord."""
        offset, whole, count = len(self._head), crc32(self._head), 0
        end = self.size - TRAILER_BYTES
        while offset < end:
            head = self._read(PIECE.size, offset)
            size, checksum = PIECE.unpack(head)
            if not 0 < size <= min(end - offset - PIECE.size, PIECE_BYTES_MAX):
                raise CorruptRecord(self.path, offset, f"piece {count} of {self.piece_count}", f"one of {size} bytes")
            piece = self._read(size, offset + PIECE.size)
            if crc32(piece) != checksum:
                raise CorruptRecord(
                    self.path, offset, f"piece {count} with checksum {checksum:08x}", f"{crc32(piece):08x}"
                )
            whole = crc32(head, whole)
            offset, count = offset + PIECE.size + size, count + 1
            yield piece
        if (count, whole) != (self.piece_count, self._file_checksum):
            raise CorruptRecord(
                self.path, end, f"{self.piece_count} pieces, {self._file_checksum:08x}", f"{count}, {whole:08x}"
            )

    def _read(self, size: int, offset: int) -> bytes:
        """Return up to `size` bytes at `offset`. Raises CorruptRecord, as for damage, if the disk can't read them."""
        try:
            return self._files.pread(self._handle, size, self._start_offset + offset)
        except OSError as error:
            raise CorruptRecord(self.path, offset, "bytes that can be read", str(error)) from error

    def close(self) -> None:
        """Close the file."""
        if self._owns_file and self._handle >= 0:
            self._files.close(self._handle)
            self._handle = -1
