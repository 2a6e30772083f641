"""Turns the directory of an engine's checkpoint into the pieces of a snapshot, and back."""

import os
import shutil
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from aegis_replication.errors import UNDECODABLE, IncompatibleVersion, StorageError
from aegis_replication.storage_engine import StorageEngine

_PIECE_BYTES: Final = 128 * 1024
_UNFLUSHED_BYTES_MAX: Final = 4 * 1024 * 1024  # flushing more at once would delay the flushes of the log


class _Listing(msgspec.Struct, tag="files", forbid_unknown_fields=True):
    """The first piece of a checkpoint. The contents of the files follow in this order, each in pieces of its own."""

    sizes: dict[str, int | None]  # by relative path; None for a directory


class EngineCheckpoints:
    """Takes the checkpoints of one engine. Readers of the same state share one."""

    def __init__(self, engine: StorageEngine, new_directory: Callable[[], Path]) -> None:
        self._engine, self._new_directory = engine, new_directory
        self._current_copy: Callable[[], _Copy | None] = lambda: None  # shared until the state changes
        self._unfinished: deque[_Copy] = deque()

    def on_state_changed(self) -> None:
        """Stop sharing the last checkpoint."""
        self._current_copy = lambda: None

    def freeze(self) -> Iterator[bytes]:
        """Begin a checkpoint, and return its pieces. They may be read after `finish_copies`."""
        if (copy := self._current_copy()) is None or copy.error:
            copy = _Copy(self._new_directory())
            copy.rest = self._engine.checkpoint(copy.directory)
            self._unfinished.append(copy)
            self._current_copy = weakref.ref(copy)
        return copy.pieces()

    def finish_copies(self) -> None:
        """Call the functions that `checkpoint` has returned. This runs beside the writer."""
        while self._unfinished:
            self._unfinished.popleft().finish()


class _Copy:
    """The directory of one checkpoint. It is deleted when nobody can read its pieces any more."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.rest: Callable[[], Any] | None = None
        self.error = ""
        self._listing: _Listing | None = None
        weakref.finalize(self, _delete_soon, directory, os.getpid()).atexit = False

    def finish(self) -> None:
        """Let the engine write the rest, and list the files."""
        rest, self.rest = self.rest, None
        try:
            if rest is not None:
                rest()
            paths = {each.relative_to(self.directory).as_posix(): each for each in sorted(self.directory.rglob("*"))}
            if not paths or any(each.is_symlink() for each in paths.values()):
                raise StorageError("it must write at least one file, and no symbolic link")
            self._listing = _Listing({name: None if at.is_dir() else at.stat().st_size for name, at in paths.items()})
        except Exception as error:
            self.error = repr(error)

    def pieces(self) -> Iterator[bytes]:
        """Yield the listing, and then the contents of the files."""
        if self._listing is None:
            raise StorageError(f"the engine's checkpoint has failed: {self.error}")
        yield msgspec.msgpack.encode(self._listing)
        for name, size in self._listing.sizes.items():
            if size is not None:
                with (self.directory / name).open("rb", buffering=0) as file:
                    while piece := file.read(_PIECE_BYTES):
                        yield piece
                    if file.tell() != size:
                        raise StorageError(f"{name} has changed after the engine's checkpoint")


def _delete_soon(directory: Path, process: int) -> None:
    """Delete a directory in a thread, because large files take long. The next start deletes what is left."""
    if os.getpid() == process:
        with suppress(RuntimeError):
            threading.Thread(target=shutil.rmtree, args=(directory, True), name="aegis-machines", daemon=True).start()


def unpack(pieces: Iterator[bytes], directory: Path) -> Iterator[None]:
    """Write and flush the files of a checkpoint, with one step for each piece."""
    try:
        listing = msgspec.msgpack.decode(next(pieces, b""), type=_Listing)
    except UNDECODABLE:
        raise IncompatibleVersion("the snapshot isn't of a StorageEngine: run the machine that wrote it") from None
    for name, size in listing.sizes.items():
        if not (path := directory / name).resolve().is_relative_to(directory.resolve()):
            raise StorageError(f"the snapshot names {name!r}, which is outside its directory")
        if size is None:
            path.mkdir()
            continue
        with path.open("xb") as file:
            while file.tell() < size and (piece := next(pieces, b"")):
                file.write(piece)
                if file.tell() == size or not file.tell() % _UNFLUSHED_BYTES_MAX:
                    file.flush()
                    os.fsync(file)
                yield
            if file.tell() != size:
                raise StorageError(f"the snapshot holds {file.tell():,} bytes of {name}, and lists {size:,}")
    if any(pieces):  # this also lets the reader check the end of the snapshot's file
        raise StorageError("the snapshot holds more than it lists")
