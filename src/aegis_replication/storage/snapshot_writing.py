"""Writing a snapshot file: piece by piece, flushed now and then, and named when all of it is durable."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from aegis_replication.errors import DiskFailed, LimitExceeded
from aegis_replication.storage.files import Files, is_full
from aegis_replication.storage.snapshot_format import PIECE_BYTES_MAX, Framing, as_bytes

_SYNC_EVERY_BYTES: Final = 8 * 1024 * 1024  # so that the last flush is short


class AppendedFile:
    """A file that is written from its beginning to its end."""

    def __init__(self, files: Files, path: str, *, is_there: bool = False, handle: int | None = None) -> None:
        """Create or replace the file, unless `handle` is an open, empty one.

        If `is_there`, open the existing one; `continue_at` says where to continue.
        """
        self._files, self.path = files, path
        if handle is None and not is_there:
            with contextlib.suppress(FileNotFoundError):
                files.unlink(path)
        self.handle = files.open(path, "write" if is_there else "create") if handle is None else handle
        # Bytes written so far, and how many of them are durable.
        self.size = self._synced = 0

    def append(self, buffers: list[bytes]) -> None:
        """Append, and flush if many bytes wait for that."""
        self.append_unflushed(buffers)
        if self.unflushed_bytes >= _SYNC_EVERY_BYTES:
            self.sync()

    def append_unflushed(self, buffers: list[bytes]) -> None:
        """Append. The caller decides when to flush."""
        self._files.pwritev(self.handle, buffers, self.size)
        self.size += sum(map(len, buffers))

    def continue_at(self, size: int) -> None:
        """Continue after the first `size` bytes. What is after them will be overwritten."""
        self.size, self._synced = size, min(self._synced, size)

    @property
    def unflushed_bytes(self) -> int:
        """How many written bytes wait for a flush."""
        return self.size - self._synced

    def sync(self, evicts: bool = False) -> None:
        """Flush what was written so far. With `evicts`, also remove it from the page cache."""
        size = self.size
        self._files.sync(self.handle)
        if evicts:
            self._files.forget_cached(self.handle)
        self._synced = size

    def close(self) -> None:
        """Close the file, and leave it there. Makes nothing durable."""
        if self.handle >= 0:
            self._files.close(self.handle)
            self.handle = -1

    def drop(self) -> None:
        """Close the file and remove it."""
        self.close()
        with contextlib.suppress(OSError):  # the next start removes it then
            self._files.unlink(self.path)


class FileSnapshotWriter:
    """Writes a snapshot of this node's state. `flush` and `publish` may be called in another thread."""

    def __init__(
        self,
        file: AppendedFile,
        head: bytes,
        publish: Callable[[AppendedFile], None],
        set_as_newest: Callable[[int], Sequence[str]],
        remove: Callable[[Sequence[str]], None],
    ) -> None:
        """Write `head` to `file`. The functions are the methods of `FileSnapshots`, bound to this snapshot.

        `publish` makes the complete file durable under its name. `set_as_newest` makes a file of the given size the
        group's newest snapshot, and returns the files that `remove` is to delete.
        """
        self._file, self._publish, self._set_as_newest, self._remove = file, publish, set_as_newest, remove
        self._file.append([head])
        self._framing = Framing(head)

    def write(self, piece: bytes) -> None:
        """Append one piece of the machine's state. Raises DiskFailed, also on a full disk: call `abort` then.

        A restore gets the same pieces back, apart from empty ones.
        """
        if not piece:
            return
        piece = as_bytes(piece)
        if len(piece) > PIECE_BYTES_MAX:
            raise LimitExceeded("a piece of a snapshot", len(piece), PIECE_BYTES_MAX)
        with writing_snapshot(self._file.path):
            self._file.append([self._framing.piece_head(piece), piece])

    def flush(self, evicts: bool = False) -> None:
        """Flush what was written so far, so that `publish` takes less time.

        `evicts` frees its page cache for the next writes. In a virtual machine, new pages can cost ten times as much.
        """
        with writing_snapshot(self._file.path):
            self._file.sync(evicts)

    def finish(self) -> int:
        """Publish the snapshot, make it the newest and delete older ones. Returns its size in bytes."""
        size_bytes = self.publish()
        self._remove(self.set_as_newest())
        return size_bytes

    def publish(self) -> int:
        """Write the trailer, and make the file durable under its name. Returns its size in bytes.

        May be called in another thread. `set_as_newest` comes next.
        """
        with writing_snapshot(self._file.path):
            self._file.append([self._framing.trailer()])
            self._publish(self._file)
        return self._file.size

    def set_as_newest(self) -> Sequence[str]:
        """Make the published snapshot the group's newest. Returns the files that aren't needed any more."""
        return self._set_as_newest(self._file.size)

    def abort(self) -> None:
        """Remove what was written."""
        self._file.drop()


@contextlib.contextmanager
def writing_snapshot(path: str, what: str = "snapshot") -> Iterator[None]:
    """Raise errors of the disk in the block as DiskFailed. The log isn't affected: the snapshot had no name yet."""
    try:
        yield
    except OSError as error:
        full = " The disk is full: free some space." if is_full(error) else ""
        raise DiskFailed(f"{path}: the {what} can't be written: {error}.{full}") from error
