"""The format of an engine's files in a snapshot: a listing, then their contents. See docs/internals/data-files.md."""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path, PureWindowsPath
from typing import Final

import msgspec

from aegis_replication._core.transactions.engine_steps import RANGE_NAME, STORED_NAME
from aegis_replication.errors import UNDECODABLE, IncompatibleVersion, StorageError
from aegis_replication.storage.files import RealFiles

_PIECE_BYTES: Final = 128 * 1024
_HOLE: Final = bytes(_PIECE_BYTES)  # such a piece isn't written, so that a sparse file stays sparse
_UNFLUSHED_BYTES_MAX: Final = 4 * 1024 * 1024  # flushing more at once would delay the flushes of the log


class Listing(msgspec.Struct, tag="files", forbid_unknown_fields=True):
    """The first piece of a checkpoint. The contents of the files follow in this order, each in pieces of its own."""

    sizes: dict[str, int | None]  # by relative path; None for a directory


def paths_below(directory: Path) -> Iterator[Path]:
    """Yield all paths below `directory`, each directory before its contents. Symbolic links aren't followed."""
    with suppress(FileNotFoundError):
        for path in sorted(directory.iterdir()):
            yield path
            if path.is_dir() and not path.is_symlink():
                yield from paths_below(path)


def list_files(directory: Path) -> dict[str, os.stat_result]:
    """Return the status of all below `directory`, by relative path. Raises StorageError for what can't be packed."""
    files = {path.relative_to(directory).as_posix(): path.lstat() for path in paths_below(directory)}
    for name, status in files.items():
        _check_name(name)
        if not (stat.S_ISREG(status.st_mode) or stat.S_ISDIR(status.st_mode)):
            raise StorageError(f"{name} is a symbolic link or a special file: write only files and directories")
    return files


def pack(directory: Path, files: Mapping[str, os.stat_result]) -> Iterator[bytes]:
    """Yield the listing of `files`, and then their contents. Raises StorageError if one has changed since."""
    sizes = {name: None if stat.S_ISDIR(status.st_mode) else status.st_size for name, status in files.items()}
    yield msgspec.msgpack.encode(Listing(sizes))
    for name, size in sizes.items():
        if size is None:
            continue
        with (directory / name).open("rb") as file:
            while piece := file.read(min(_PIECE_BYTES, size - file.tell())):
                yield piece
            status = os.fstat(file.fileno())
        if (status.st_size, status.st_mtime_ns) != (size, files[name].st_mtime_ns):
            raise StorageError(f"{name} has changed after the checkpoint: close each copy, and link only final files")


def read_listing(piece: bytes) -> Listing:
    """Decode a listing. Raises IncompatibleVersion for any other piece, and StorageError for an unsafe name."""
    try:
        listing = msgspec.msgpack.decode(piece, type=Listing)
    except UNDECODABLE:
        raise IncompatibleVersion("the snapshot isn't of a StorageEngine: run the machine that wrote it") from None
    for name in listing.sizes:
        _check_name(name)
    return listing


def holds_other_state(pieces: Iterator[bytes]) -> bool:
    """Return whether a whole snapshot has something else than an engine's state after its sessions."""
    try:
        for head in islice(pieces, 1):
            *_, session_pieces = msgspec.msgpack.decode(head, type=tuple[str, int, int, int])
            for piece in islice(pieces, session_pieces, session_pieces + 1):
                if not piece.startswith((RANGE_NAME, STORED_NAME)):
                    msgspec.msgpack.decode(piece, type=Listing)
    except UNDECODABLE:
        return True
    return False


def _check_name(name: str) -> None:
    """Raise StorageError if `name` could lead out of its directory on this system."""
    parts = name.split("/")
    is_unsafe = "\0" in name or any(part in ("", ".", "..") for part in parts)
    if isinstance(Path(), PureWindowsPath):  # these name parents, drives, streams and devices there
        is_unsafe = is_unsafe or any(
            "\\" in part or ":" in part or part.endswith((".", " ")) or os.path.abspath(part).startswith("\\\\.\\")
            for part in parts
        )
    if is_unsafe:
        raise StorageError(f"the snapshot names {name!r}, which may be outside its directory")


def unpack(listing: Listing, pieces: Iterator[bytes], directory: Path) -> Iterator[None]:
    """Write the listed files into the empty `directory`, with one step for each piece. Raises StorageError."""
    for name, size in listing.sizes.items():
        if size is None:
            (directory / name).mkdir()
            continue
        with (directory / name).open("xb") as file:
            flushed = 0
            while file.tell() < size and (piece := next(pieces, b"")):
                if piece == _HOLE:
                    file.truncate(file.seek(len(piece), os.SEEK_CUR))
                else:
                    file.write(piece)
                if file.tell() - flushed >= _UNFLUSHED_BYTES_MAX or file.tell() == size >= _PIECE_BYTES:
                    file.flush()
                    RealFiles().sync(file.fileno())
                    flushed = file.tell()
                yield
            if file.tell() != size:
                raise StorageError(f"the snapshot holds {file.tell():,} bytes of {name}, and lists {size:,}")
    if any(pieces):  # this also lets the reader check the end of the snapshot's file
        raise StorageError("the snapshot holds more than it lists")
