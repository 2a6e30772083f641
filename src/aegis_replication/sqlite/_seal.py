"""The note by which a start finds out whether a database was written while its node was stopped.

Reading the whole file at each stop and start would take too long, so the note has its size, its time, and a
checksum of its header.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final
from zlib import crc32

from aegis_replication._base.ids import LogIndex
from aegis_replication.storage.files import RealFiles

_SUFFIX: Final = "-seal"
_EARLIER_NS: Final = 1_000_000  # so that even a write within the same tick of the clock gives the file another time
_HEADER_BYTES: Final = 100


class HeaderDamaged(Exception):
    """The header of a sealed database has changed, although nobody has written the file."""


def seal(database: Path, applied: LogIndex) -> None:
    """Write the note for a closed database that has applied an entry. If that fails, the next start finds no note."""
    with suppress(OSError):
        if _has_commits_in_wal(database):  # whoever closes it last will write them into the file
            return
        earlier_ns = database.stat().st_mtime_ns - _EARLIER_NS
        os.utime(database, ns=(earlier_ns, earlier_ns))
        status, note = database.stat(), Path(f"{database}{_SUFFIX}")
        note.write_text(f"{applied} {status.st_size} {status.st_mtime_ns} {_header_checksum(database)}\n")
        os.utime(note, ns=(status.st_mtime_ns, status.st_mtime_ns))


def broken_seal(database: Path) -> LogIndex | None:
    """Return the entry at which a database was sealed, if it has been written since. Call this before opening it.

    Raises HeaderDamaged.
    """
    note = Path(f"{database}{_SUFFIX}")
    with suppress(FileNotFoundError, ValueError):  # a power failure can leave the note empty
        applied, size_bytes, time_ns, checksum = map(int, note.read_text().split())
        if note.stat().st_mtime_ns != time_ns:  # the directory was copied without its times, so they prove nothing
            return None
        status = database.stat()
        if (status.st_size, status.st_mtime_ns) != (size_bytes, time_ns) or _has_commits_in_wal(database):
            return applied
        if _header_checksum(database) != checksum:
            raise HeaderDamaged
    return None


def remove_seal(database: Path) -> None:
    """Remove the note durably, or after a power failure the node's own writes would pass for an edit."""
    with suppress(FileNotFoundError):
        os.unlink(f"{database}{_SUFFIX}")
        RealFiles().sync_directory(str(database.parent))


def _header_checksum(database: Path) -> int:
    """Return the CRC-32 of a closed database's header."""
    with database.open("rb") as file:
        return crc32(file.read(_HEADER_BYTES))


def _has_commits_in_wal(database: Path) -> bool:
    """Return whether the write-ahead log has any content. A program that only reads leaves an empty one."""
    with suppress(FileNotFoundError):
        return os.stat(f"{database}-wal").st_size > 0
    return False
