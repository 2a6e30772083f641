"""A copy of a database's file that follows the write-ahead log, so that a split needs to add only the last commits.

It holds no read transaction, so the log is emptied as usual. A page that no commit has changed since the copy began
is taken from the database's file. Any other is taken from the log, which the writer reads after each commit, before
SQLite can reuse it. So it doesn't matter what a checkpoint does to the file meanwhile.
"""

import os
import struct
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, Final

_LOG_HEADER: Final = struct.Struct(">16x8s8x")  # the salt, which changes whenever the log begins anew
_FRAME_HEADER: Final = ">II8s8x"  # the page, the database's pages if the frame ends a commit, and the salt
_READ_FRAMES: Final = 64
_PIECE_BYTES: Final = 2**20  # small flushed pieces keep the flushes of the node's log from waiting
_STEP_PIECES: Final = 8
_BACKLOG_BYTES_MAX: Final = 8 * 2**20  # of changed pages, above which the writer doesn't wait for the copier
_LOCKED_OFFSET: Final = 2**30  # SQLite uses the page there only for locks, which Windows enforces


class FollowingCopy:
    """The copy in `target` of a database that has `pages` pages. Its writer creates it, between two transactions.

    `source` is the database's file. It stays open, because closing it would drop the locks of all connections.
    """

    def __init__(self, source: BinaryIO, target: Path, page_bytes: int, pages: int) -> None:
        self._source, self._target, self._page_bytes, self._pages = source, target, page_bytes, pages
        self._log, self._frame = Path(f"{source.name}-wal"), struct.Struct(f"{_FRAME_HEADER}{page_bytes}s")
        self._salt, self._frames = b"", 0  # of the log, as far as it has been read
        self._backlog: dict[int, bytes] = {}  # the changed pages that aren't written yet, by their offsets
        self._followed: set[int] = set()  # the offsets of those that were written ahead of `written_bytes`
        self._lock = threading.Lock()  # for writing the target
        self._error: OSError | None = None  # after which the copy follows no commit
        self.size_bytes, self.written_bytes = pages * page_bytes, 0
        target.touch(exist_ok=False)
        self.note_commits(is_first=True)

    @property
    def is_complete(self) -> bool:
        """Whether only the latest commits are missing."""
        return self.written_bytes == self.size_bytes and self._error is None

    @property
    def has_work(self) -> bool:
        """Whether `advance` would write a whole piece, or report an error."""
        return not self.is_complete or len(self._backlog) * self._page_bytes >= _PIECE_BYTES

    def cancel(self) -> None:
        """Follow no further commits."""
        self._error = self._error or InterruptedError("it was given up")

    # --- in the writer ---

    def note_commits(self, *, is_first: bool = False) -> bool:
        """After each commit: take its pages. Return whether the copy still follows. An error fails only the copy."""
        if self._error is None:
            try:
                with self._log.open("rb", buffering=0) as log:
                    if not (self._take_pages(log) or is_first) and self._ends_without_salt(log):
                        raise OSError("SQLite has committed frames without a checksum")  # despite `guard_wal`
            except OSError as error:
                self._error = error
        return self._error is None

    def _take_pages(self, log: BinaryIO) -> int:
        """Add the log's new commits to the backlog, and return their frames. Those of a rollback may follow them."""
        header = log.read(_LOG_HEADER.size)
        if (salt := _LOG_HEADER.unpack(header)[0] if len(header) == _LOG_HEADER.size else b"") != self._salt:
            self._salt, self._frames = salt, 0
        count = 0
        for place, (_, pages, _) in enumerate(self._new_frames(log), 1):
            if pages:
                count, self._pages = place, pages
        for _, (page, _, content) in zip(range(count), self._new_frames(log), strict=False):
            self._backlog[(page - 1) * self._page_bytes] = content
            if len(self._backlog) * self._page_bytes > _BACKLOG_BYTES_MAX:
                self._write_backlog()
        self._frames += count
        return count

    def _ends_without_salt(self, log: BinaryIO) -> bool:
        """Return whether the frames that can be read are followed by one whose checksum SQLite has postponed."""
        log.seek(_LOG_HEADER.size + (self._frames + sum(1 for _ in self._new_frames(log))) * self._frame.size)
        return len(frame := log.read(self._frame.size)) == self._frame.size and not any(self._frame.unpack(frame)[2])

    def _new_frames(self, log: BinaryIO) -> Iterator[tuple[int, int, bytes]]:
        """Yield the page, the database's pages or 0, and the content of each frame that hasn't been taken."""
        size = self._frame.size
        log.seek(_LOG_HEADER.size + self._frames * size)
        while len(piece := log.read(_READ_FRAMES * size)) >= size:
            for page, pages, salt, content in self._frame.iter_unpack(piece[: len(piece) // size * size]):
                if salt != self._salt:
                    return
                yield page, pages, content

    def finish(self) -> None:
        """Make a complete copy equal to the database, and follow no further commits. Raises OSError."""
        self._write_backlog()
        assert self.written_bytes == self.size_bytes, f"{self.written_bytes} of {self.size_bytes} bytes are written"
        with self._lock:
            self.cancel()
            os.truncate(self._target, self._pages * self._page_bytes)

    # --- in the copier ---

    def advance(self) -> None:
        """Write the backlog, and the next pieces of the file. Raises OSError."""
        try:
            self._write_backlog()
            for _ in range(_STEP_PIECES):
                if self._error is None and self.written_bytes < self.size_bytes:
                    self._write_piece()
        except OSError as error:
            self._error = error
            raise

    def _write_backlog(self) -> None:
        """Write and flush the changed pages that there are now. The writer may add more meanwhile."""
        with self._target.open("r+b", buffering=0) as target:
            with self._lock:
                if self._error is not None:
                    raise self._error
                try:
                    for offset in sorted(self._backlog.copy()):
                        _write_at(target, offset, self._backlog.pop(offset))
                        if self.written_bytes <= offset < self.size_bytes:
                            self._followed.add(offset)
                except OSError as error:  # within the lock, or `finish` could miss that a page is lost
                    self._error = error
                    raise
            os.fsync(target)

    def _write_piece(self) -> None:
        """Write and flush the next piece of the file, except for the pages that the log has supplied."""
        start, page_bytes = self.written_bytes, self._page_bytes
        end = min(start + _PIECE_BYTES, self.size_bytes)
        start += page_bytes * (start == _LOCKED_OFFSET)
        self._source.seek(start)
        piece = bytearray(self._source.read(end - start).ljust(end - start, b"\0"))  # the log has what the file lacks
        with self._target.open("r+b", buffering=0) as target:
            with self._lock:
                if followed := self._followed.intersection(range(start, end, page_bytes)):
                    target.seek(start)
                    newer = target.read(end - start)
                    for place in (offset - start for offset in followed):
                        piece[place : place + page_bytes] = newer[place : place + page_bytes]
                    self._followed -= followed
                _write_at(target, start, piece)
                self.written_bytes = end
            os.fsync(target)


def _write_at(file: BinaryIO, offset: int, content: bytes | bytearray) -> None:
    """Write all of `content`. On a full disk, the first attempt may write only a part."""
    file.seek(offset)
    rest = memoryview(content)
    while rest:
        rest = rest[file.write(rest) :]
