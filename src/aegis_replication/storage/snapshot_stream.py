"""The bytes of a snapshot's file, made from a frozen state while they are read. Nothing is written to the disk."""

from collections import deque
from collections.abc import Iterable, Iterator

from aegis_replication.errors import LimitExceeded, StorageError
from aegis_replication.storage.snapshot_format import PIECE_BYTES_MAX, Framing, as_bytes


class SnapshotStream:
    """A snapshot that is read from its beginning to its end. Only the pieces around the last read are in memory.

    A reader must know the size before the first byte. So the state is frozen twice at one entry: `measure` reads
    `measured`, and `advance` reads `pieces`. Both raise what the pieces raise.
    """

    def __init__(self, head: bytes, measured: Iterable[bytes], pieces: Iterable[bytes]) -> None:
        self._head, self._measured, self._pieces = head, measured, _nonempty(pieces)
        self.size = 0  # 0 until `measure` has ended
        self._framing, self._trailer = Framing(head), b""
        self._buffer = bytearray(head)
        self._starts = deque([0])  # the offset of each piece in the buffer; the head counts as one
        self.position = 0  # the end of the furthest read

    def measure(self) -> Iterator[None]:
        """Determine `size`, with one step for each piece."""
        framing, size = Framing(self._head), len(self._head)
        measured, self._measured = self._measured, ()
        for piece in _nonempty(measured):
            size += len(framing.piece_head(piece)) + len(piece)
            yield
        self._trailer = framing.trailer()
        self.size = size + len(self._trailer)

    @property
    def _end(self) -> int:
        """The offset after the last byte that has been made."""
        return self._starts[0] + len(self._buffer)

    def can_read(self, offset: int) -> bool:
        """Return whether the bytes from `offset` on are in memory, or are still to be made."""
        return self._starts[0] <= offset

    def advance(self, end: int, *, keep_from: int) -> Iterator[None]:
        """Make the bytes up to `end`, with one step for each piece. Forget the pieces that end by `keep_from`.

        Raises StorageError if the pieces differ from the measured ones.
        """
        while self._end < min(end, self.size):
            self._starts.append(self._end)
            if (piece := next(self._pieces, None)) is not None:
                self._buffer += self._framing.piece_head(piece)
                self._buffer += piece
                is_as_measured = self._end + len(self._trailer) <= self.size
            else:
                is_as_measured = self._framing.trailer() == self._trailer
                self._buffer += self._trailer
            if not is_as_measured:
                raise StorageError("two calls of freeze() have returned different pieces for the same state")
            while len(self._starts) > 1 and self._starts[1] <= keep_from:
                dropped = self._starts.popleft()
                del self._buffer[: self._starts[0] - dropped]
            yield

    def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes at `offset`, which `advance` has made and kept."""
        start = offset - self._starts[0]
        data = bytes(self._buffer[start : start + size])
        self.position = max(self.position, offset + len(data))
        return data


def _nonempty(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the pieces that a file would hold. Raises LimitExceeded for one that is too large."""
    for piece in map(as_bytes, filter(None, pieces)):
        if len(piece) > PIECE_BYTES_MAX:
            raise LimitExceeded("a piece of a snapshot", len(piece), PIECE_BYTES_MAX)
        yield piece
