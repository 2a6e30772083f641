"""Verifying a snapshot's file chunk by chunk, in the order in which its bytes come."""

from typing import Final
from zlib import crc32

import msgspec

from aegis_replication._base.ids import GroupId
from aegis_replication.errors import UNDECODABLE
from aegis_replication.log import SnapshotMeta
from aegis_replication.storage.snapshot_format import (
    CHECKSUM,
    FORMAT_VERSION,
    HEAD,
    MAGIC,
    META_BYTES_MAX,
    PIECE,
    PIECE_BYTES_MAX,
    TRAILER,
    TRAILER_BYTES,
    check_owner,
    is_sealed,
    unpack_meta,
)

# What the next bytes belong to.
_STATE_FILE_HEAD: Final = "head"
_STATE_BETWEEN_PIECES: Final = "between two pieces"  # the head of the next piece, or the trailer
_STATE_IN_PIECE: Final = "piece"
_STATE_DONE: Final = "done"


class Arrival:
    """Tracks how many bytes of a snapshot file have been received and verified.

    `take` each chunk in order. If one is damaged, only the bytes after `verified` have to come again.
    """

    def __init__(self, where: str, group: GroupId, meta: SnapshotMeta, total_bytes: int, *, cluster: str) -> None:
        """`where` names the snapshot in errors. The others are what its head must say; `cluster` may be "" for any."""
        self._path, self._group, self._meta, self._cluster = where, group, meta, cluster
        self._total_bytes = total_bytes
        # Bytes taken so far, and the end of the last part that was verified. Invariant: verified <= taken.
        self.received_bytes = self.verified = 0
        self._state = _STATE_FILE_HEAD
        # The bytes of a head or the trailer, until it is complete.
        self._buffer = bytearray()
        # Of the piece that is coming: its missing bytes, the checksum of the others, and the checksum it must have.
        self._piece_bytes_left = self._piece_checksum = self._expected_checksum = 0
        # Up to `verified`: checksum of the head and the pieces' heads, the number of pieces, and their bytes.
        self._file_checksum = self._piece_count = self._piece_bytes = 0

    @property
    def is_whole(self) -> bool:
        """Whether the whole file has been received and verified."""
        return self._state is _STATE_DONE

    def take(self, data: bytes) -> bool:
        """Verify the next bytes. Returns False if they are damaged; then `taken` is set back to `verified`.

        Raises WrongIdentity for a snapshot of another group or cluster.
        """
        view = memoryview(data)
        while view:
            used = self._verify_next(view)
            if not used:
                self.rewind_to_verified()
                return False
            self.received_bytes += used
            view = view[used:]
        return True

    def rewind_to_verified(self) -> None:
        """Expect the bytes after `verified` next, and forget what was taken of them."""
        if self._state is not _STATE_DONE:
            self.received_bytes = self.verified
            self._state = _STATE_BETWEEN_PIECES if self.verified else _STATE_FILE_HEAD
            self._buffer.clear()

    def _verify_next(self, view: memoryview) -> int:
        """Verify some of `view`, and return how many bytes; 0 if they can't be part of this snapshot."""
        if self._state is _STATE_IN_PIECE:
            return self._verify_piece(view)
        if self._state is _STATE_FILE_HEAD:
            return self._verify_head(view)
        return self._verify_between_pieces(view) if self._state is _STATE_BETWEEN_PIECES else 0

    def _fill_buffer(self, view: memoryview, size: int) -> int:
        """Add bytes to the buffer until it holds `size`, and return how many were added."""
        part = view[: size - len(self._buffer)]
        self._buffer += part
        return len(part)

    def _verify_head(self, view: memoryview) -> int:
        """Verify bytes of the file's head. Returns as `_verify_next`."""
        buffer = self._buffer
        if len(buffer) < HEAD.size:
            used = self._fill_buffer(view, HEAD.size)
            return used if len(buffer) < HEAD.size or self._head_bytes() else 0
        size = self._head_bytes()
        used = self._fill_buffer(view, size)
        if len(buffer) < size:
            return used
        head = bytes(buffer)
        if not is_sealed(head) or not self._is_expected_snapshot(head):
            return 0
        self._file_checksum = crc32(head)
        return self._mark_verified(used)

    def _head_bytes(self) -> int:
        """Return the head's length from its first fields; 0 if these can't begin a snapshot of this size."""
        magic, version, _, _, meta_bytes = HEAD.unpack_from(self._buffer)
        size: int = HEAD.size + meta_bytes + CHECKSUM.size
        fits = meta_bytes <= META_BYTES_MAX and size + TRAILER_BYTES <= self._total_bytes
        return size if magic == MAGIC and version <= FORMAT_VERSION and fits else 0

    def _is_expected_snapshot(self, head: bytes) -> bool:
        """Return whether this is the expected snapshot's head. Raises WrongIdentity for another group or cluster."""
        try:
            meta, cluster = unpack_meta(head[HEAD.size : -CHECKSUM.size])
        except UNDECODABLE:
            return False
        group: GroupId = HEAD.unpack_from(head)[3]
        check_owner(self._path, group=self._group, cluster=self._cluster, found_group=group, found_cluster=cluster)
        # Replicas stamp a new shard's first snapshot themselves, and a repair gives one of them another's file.
        return msgspec.structs.replace(meta, stamp=self._meta.stamp) == self._meta

    def _mark_verified(self, used: int) -> int:
        """Note that a part of the file is complete and good with the next `used` bytes, and return `used`."""
        self.verified = self.received_bytes + used
        self._buffer.clear()
        self._state = _STATE_BETWEEN_PIECES
        return used

    def _verify_between_pieces(self, view: memoryview) -> int:
        """Verify bytes of the next piece's head, or of the trailer. Returns as `_verify_next`."""
        buffer = self._buffer
        is_trailer = len(buffer) >= PIECE.size
        used = self._fill_buffer(view, TRAILER_BYTES if is_trailer else PIECE.size)
        if is_trailer:
            return self._verify_trailer(used)
        if len(buffer) < PIECE.size:
            return used
        size, self._expected_checksum = PIECE.unpack(buffer)
        free_bytes = self._total_bytes - TRAILER_BYTES - self.received_bytes - used
        if size == 0:
            return used if free_bytes + PIECE.size == 0 else 0
        if size > min(free_bytes, PIECE_BYTES_MAX):
            return 0
        self._state, self._piece_bytes_left, self._piece_checksum = _STATE_IN_PIECE, size, 0
        return used

    def _verify_trailer(self, used: int) -> int:
        """Verify the trailer once it is complete. Returns as `_verify_next`."""
        if len(self._buffer) < TRAILER_BYTES:
            return used
        data = bytes(self._buffer)
        if not is_sealed(data):
            return 0
        if TRAILER.unpack_from(data) != (0, 0, self._piece_count, self._piece_bytes, self._file_checksum):
            self.verified = 0  # each piece is good, but some are from another snapshot: all of it has to come again
            return 0
        self._mark_verified(used)
        self._state = _STATE_DONE
        return used

    def _verify_piece(self, view: memoryview) -> int:
        """Verify bytes of a piece. Returns as `_verify_next`."""
        part = view[: self._piece_bytes_left]
        self._piece_checksum = crc32(part, self._piece_checksum)
        self._piece_bytes_left -= len(part)
        if self._piece_bytes_left:
            return len(part)
        if self._piece_checksum != self._expected_checksum:
            return 0
        head = bytes(self._buffer)
        self._file_checksum = crc32(head, self._file_checksum)
        self._piece_count += 1
        self._piece_bytes += PIECE.unpack(head)[0]
        return self._mark_verified(len(part))
