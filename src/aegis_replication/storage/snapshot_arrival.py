"""Verifying a snapshot's file chunk by chunk, in the order in which its bytes come."""

from typing import Final
from zlib import crc32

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
_HEAD: Final = "head"
_HEADS: Final = "between two pieces"  # the head of the next piece, or the trailer
_PIECE: Final = "piece"
_DONE: Final = "done"


class Arrival:
    """Tracks how many bytes of a snapshot file have been received and verified.

    `take` each chunk in order. If one is damaged, only the bytes after `verified` have to come again.
    """

    __slots__ = (
        "_buffer",
        "_checksum",
        "_cluster",
        "_count",
        "_expected",
        "_group",
        "_left",
        "_meta",
        "_piece_bytes",
        "_state",
        "_total_bytes",
        "_where",
        "_whole",
        "taken",
        "verified",
    )

    def __init__(self, where: str, group: GroupId, meta: SnapshotMeta, total_bytes: int, *, cluster: str) -> None:
        """`where` names the snapshot in errors. The others are what its head must say; `cluster` may be "" for any."""
        self._where, self._group, self._meta, self._cluster = where, group, meta, cluster
        self._total_bytes = total_bytes
        # Bytes taken so far, and the end of the last part that was verified. Invariant: verified <= taken.
        self.taken = self.verified = 0
        self._state = _HEAD
        # The bytes of a head or the trailer, until it is complete.
        self._buffer = bytearray()
        # Of the piece that is coming: its missing bytes, the checksum of the others, and the checksum it must have.
        self._left = self._checksum = self._expected = 0
        # Up to `verified`: checksum of the head and the pieces' heads, the number of pieces, and their bytes.
        self._whole = self._count = self._piece_bytes = 0

    @property
    def is_whole(self) -> bool:
        """Whether the whole file has been received and verified."""
        return self._state is _DONE

    def take(self, data: bytes) -> bool:
        """Verify the next bytes. Returns False if they are damaged; then `taken` is set back to `verified`.

        Raises WrongIdentity for a snapshot of another group or cluster.
        """
        view = memoryview(data)
        while view:
            used = self._step(view)
            if not used:
                self.begin_at_verified()
                return False
            self.taken += used
            view = view[used:]
        return True

    def begin_at_verified(self) -> None:
        """Expect the bytes after `verified` next, and forget what was taken of them."""
        if self._state is not _DONE:
            self.taken = self.verified
            self._state = _HEADS if self.verified else _HEAD
            self._buffer.clear()

    def _step(self, view: memoryview) -> int:
        """Verify some of `view`, and return how many bytes; 0 if they can't be part of this snapshot."""
        if self._state is _PIECE:
            return self._take_piece(view)
        if self._state is _HEAD:
            return self._take_head(view)
        return self._take_between(view) if self._state is _HEADS else 0

    def _fill(self, view: memoryview, size: int) -> int:
        """Add bytes to the buffer until it holds `size`, and return how many were added."""
        part = view[: size - len(self._buffer)]
        self._buffer += part
        return len(part)

    def _take_head(self, view: memoryview) -> int:
        """Verify bytes of the file's head. Returns as `_step`."""
        buffer = self._buffer
        if len(buffer) < HEAD.size:
            used = self._fill(view, HEAD.size)
            return used if len(buffer) < HEAD.size or self._head_bytes() else 0
        size = self._head_bytes()
        used = self._fill(view, size)
        if len(buffer) < size:
            return used
        head = bytes(buffer)
        if not is_sealed(head) or not self._is_ours(head):
            return 0
        self._whole = crc32(head)
        return self._verified(used)

    def _head_bytes(self) -> int:
        """Return the head's length from its first fields; 0 if these can't begin a snapshot of this size."""
        magic, version, _, _, meta_bytes = HEAD.unpack_from(self._buffer)
        size: int = HEAD.size + meta_bytes + CHECKSUM.size
        fits = meta_bytes <= META_BYTES_MAX and size + TRAILER_BYTES <= self._total_bytes
        return size if magic == MAGIC and version <= FORMAT_VERSION and fits else 0

    def _is_ours(self, head: bytes) -> bool:
        """Return whether this is the expected snapshot's head. Raises WrongIdentity for another group or cluster."""
        try:
            meta, cluster = unpack_meta(head[HEAD.size : -CHECKSUM.size])
        except UNDECODABLE:
            return False
        group: GroupId = HEAD.unpack_from(head)[3]
        check_owner(self._where, group=self._group, cluster=self._cluster, found_group=group, found_cluster=cluster)
        return meta == self._meta

    def _verified(self, used: int) -> int:
        """Note that a part of the file is complete and good with the next `used` bytes, and return `used`."""
        self.verified = self.taken + used
        self._buffer.clear()
        self._state = _HEADS
        return used

    def _take_between(self, view: memoryview) -> int:
        """Verify bytes of the next piece's head, or of the trailer. Returns as `_step`."""
        buffer = self._buffer
        is_trailer = len(buffer) >= PIECE.size
        used = self._fill(view, TRAILER_BYTES if is_trailer else PIECE.size)
        if is_trailer:
            return self._take_trailer(used)
        if len(buffer) < PIECE.size:
            return used
        size, self._expected = PIECE.unpack(buffer)
        free_bytes = self._total_bytes - TRAILER_BYTES - self.taken - used
        if size == 0:
            return used if free_bytes + PIECE.size == 0 else 0
        if size > min(free_bytes, PIECE_BYTES_MAX):
            return 0
        self._state, self._left, self._checksum = _PIECE, size, 0
        return used

    def _take_trailer(self, used: int) -> int:
        """Verify the trailer once it is complete. Returns as `_step`."""
        if len(self._buffer) < TRAILER_BYTES:
            return used
        data = bytes(self._buffer)
        if not is_sealed(data):
            return 0
        if TRAILER.unpack_from(data) != (0, 0, self._count, self._piece_bytes, self._whole):
            self.verified = 0  # each piece is good, but some are from another snapshot: all of it has to come again
            return 0
        self._verified(used)
        self._state = _DONE
        return used

    def _take_piece(self, view: memoryview) -> int:
        """Verify bytes of a piece. Returns as `_step`."""
        part = view[: self._left]
        self._checksum = crc32(part, self._checksum)
        self._left -= len(part)
        if self._left:
            return len(part)
        if self._checksum != self._expected:
            return 0
        head = bytes(self._buffer)
        self._whole = crc32(head, self._whole)
        self._count += 1
        self._piece_bytes += PIECE.unpack(head)[0]
        return self._verified(len(part))
