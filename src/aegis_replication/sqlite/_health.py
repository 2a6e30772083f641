"""Finds damage in the file of an SQLiteEngine, and the writes of other programs.

*Damage* is a fault in the file's structure, as `quick_check` finds it. An error of a statement only causes that check,
because a changed function or collation can raise the same one on every replica, where no other copy would help.

An *edit* changes both the writer's `data_version` and the number of commits in the WAL's index. Each alone proves
nothing: another program's checkpoint changes the first, and the node's own commits change the second.
"""

import errno
import os
import sqlite3
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from io import FileIO
from mmap import ACCESS_READ, mmap
from pathlib import Path
from threading import Lock, get_ident
from typing import Final

from aegis_replication._base.ids import LogIndex
from aegis_replication._base.sqlite_files import ENGINE_FILE, error_code
from aegis_replication.errors import StorageError
from aegis_replication.sqlite._connection import GuardedConnection, read_plainly, running
from aegis_replication.sqlite._seal import HeaderDamaged, broken_seal, remove_seal, seal
from aegis_replication.state_machine._file_health import FileHealth
from aegis_replication.state_machine._redaction import public

_DAMAGED: Final = f"its {ENGINE_FILE} is damaged"
_LOST: Final = f"its {ENGINE_FILE}, or a file beside it, was deleted, emptied or replaced"
_EDITED: Final = f"another program has written its {ENGINE_FILE}"

# The other extended codes of SQLITE_CORRUPT come from a program's mistakes, as with an external full-text index.
_SIGNS_OF_DAMAGE: Final = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_IOERR_CORRUPTFS
_FAULTS_OF_STRUCTURE: Final = "*** in database", "wrong # of entries"  # the check reports them before any other
# SQLite reports a quota as any other write that fails. Unlike a failed flush, that leaves the file as it was.
_LACK_OF_ROOM: Final = sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE, sqlite3.SQLITE_IOERR_WRITE
_FULL_ERRNOS: Final = errno.ENOSPC, errno.EDQUOT, errno.EFBIG
_COMMITS: Final = slice(8, 12)  # `iChange` in the WAL's index: https://sqlite.org/walformat.html
_PAGES: Final = slice(20, 24)  # likewise, the size of the database after the last commit


class SQLiteHealth(FileHealth):
    """The FileHealth of one engine. `connect` returns a connection to a file that can't write, and reports nothing."""

    _path: Path
    _mark: Path  # exists while `is_edited`, so that a restart doesn't forget that
    _index: mmap  # the start of the WAL's index, which each batch reads

    def __init__(self, connect: Callable[[str], GuardedConnection]) -> None:
        super().__init__()
        self._connect = connect
        self._writer: GuardedConnection | None = None  # while the file is open
        self._version = self._commits = 0  # at the last look for an edit, and after the writer's last commit
        self._opened = ExitStack()  # closing a file of SQLite ends its locks, so that waits until the writer closes
        self._inodes: list[int | None] = []  # of the open file, its WAL and the index of that
        self._is_marked = False
        self._signs = 0  # the errors that have pointed to damage
        self._checking = Lock()

    # --- opening and closing ---

    def before_open(self, path: Path) -> LogIndex | None:
        """Turn to a file. Return the entry at which it was closed, if it has been written since.

        Raises StorageError if its header is damaged, for which SQLite has many errors, or none.
        """
        self._path, self._mark, self._signs = path, Path(f"{path}-edited"), 0
        if is_marked := self._mark.exists():
            self.note_edit(_EDITED)
        self._is_marked = is_marked
        try:
            return broken_seal(path)
        except HeaderDamaged:
            self.note_damage(_DAMAGED)
            raise StorageError(public(_DAMAGED)) from None

    def after_open(self, writer: GuardedConnection, *, is_edited: bool) -> None:
        """Begin to watch the open file, which `is_edited` if another program has broken its seal."""
        if is_edited:
            self.note_edit(f"its {ENGINE_FILE} was changed while the node was stopped")
        file, self._inodes = self._opened.enter_context(FileIO(f"{self._path}-shm")), self._find_inodes()
        self._index = self._opened.enter_context(mmap(file.fileno(), _PAGES.stop, access=ACCESS_READ))
        self._writer, self._commits, self._version = writer, self._read_commits(), _data_version(writer)
        self.look_for_edit()
        remove_seal(self._path)

    def after_failed_open(self) -> None:
        """Check a file that couldn't be opened, because damage can cause any error there."""
        with suppress(Exception):  # the caller gets the first error
            if not self._damage:
                self._check(self._path)

    def before_close(self) -> None:
        """Stop watching the file, so that the writer can remove the WAL's index."""
        self._writer = None
        self._opened.close()

    def after_close(self, applied: LogIndex | None) -> None:
        """Seal the closed file, if its last entry is known."""
        if applied is not None and not self.is_edited:
            seal(self._path, applied)

    def inspect(self) -> None:
        """In the writer: look for a loss of the files, and for an edit."""
        self.look_for_loss()
        self.look_for_edit()

    # --- edits ---

    def _read_commits(self) -> int:
        """Return the number of commits that the WAL's index has counted."""
        return int.from_bytes(self._index[_COMMITS], sys.byteorder)

    def committed_pages(self) -> int:
        """In the writer, after a commit with changes: return the database's size. A pragma would take four locks."""
        return int.from_bytes(self._index[_PAGES], sys.byteorder)

    def after_commit(self) -> None:
        """In the writer: count its commit, unless that had no changes."""
        if (commits := self._read_commits()) == self._commits + 1:
            self._commits = commits

    def look_for_edit(self) -> None:
        """In the writer: find out whether another program has written the file."""
        if self._writer is None:
            return
        if (commits := self._read_commits()) != self._commits:
            if (version := _data_version(self._writer)) != self._version:
                self.note_edit(_EDITED)
            self._commits, self._version = commits, version
        if (is_edited := self.is_edited) != self._is_marked:
            with suppress(OSError):  # the next call tries again
                self._mark.touch() if is_edited else self._mark.unlink(missing_ok=True)
                self._is_marked = is_edited

    # --- damage ---

    def _find_inodes(self) -> list[int | None]:
        """Return the inodes that the database, its WAL and the index of that have now; None for what is lost."""
        found = list[int | None]()
        for suffix in "", "-wal", "-shm":
            try:
                status = os.stat(f"{self._path}{suffix}")
                found.append(status.st_ino if suffix or status.st_size else None)
            except FileNotFoundError:
                found.append(None)
        return found

    def look_for_loss(self) -> None:
        """In any thread: find out whether the writer's files still have their names, and their contents."""
        if self._writer is not None and (found := self._find_inodes()) != self._inodes:
            if found[0] != self._inodes[0]:  # the mark of an edit keeps a restart from trusting what has that name
                self.is_lost = True
                self.note_edit(_LOST)
            self.note_damage(_LOST)

    def wal_bytes(self) -> int:
        """In the writer: return the size of the WAL. Raises FileNotFoundError if that is lost."""
        try:
            return os.stat(f"{self._path}-wal").st_size
        except FileNotFoundError:
            self.look_for_loss()
            raise

    def require_files(self) -> None:
        """Raise StorageError if the files are lost. A new connection would take their place for an empty database."""
        self.look_for_loss()
        if self._damage == _LOST:
            raise StorageError(public(_LOST))

    def on_error(self, error: BaseException) -> None:
        """In any thread: take an error of the file. If it points to damage, find out before its request ends."""
        self.look_for_loss()
        if getattr(error, "sqlite_errorcode", 0) in _SIGNS_OF_DAMAGE:
            with self._checking, suppress(sqlite3.Error):  # the caller gets the first error
                self._signs += 1
                # A check reads the whole file, so an error that an intact one repeats causes ever fewer.
                if not self._damage and self._signs.bit_count() == 1:
                    self._check(self._path)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Pass an error of the block to `on_error`, for a connection that doesn't do so itself."""
        try:
            yield
        except sqlite3.Error as error:
            self.on_error(error)
            raise

    def require_intact(self, copy: Path) -> None:
        """Raise StorageError if a copy of the file has its damage or its edit. Copying looks into no page."""
        if self.flaw or not self._check(copy):
            raise StorageError(public(f"{self.flaw}, so that file isn't passed on"))

    def _check(self, path: Path) -> bool:
        """Return whether a file is intact, and note its damage otherwise. Raises sqlite3.Error if that is unknown."""
        handlers_db = running.pop(thread := get_ident(), None)  # or `configure` would be taken for a part of a handler
        try:
            is_intact = not self._first_fault(path).startswith(_FAULTS_OF_STRUCTURE)
        except sqlite3.DatabaseError as error:
            # A missing or failing function of the program is no damage, and must not prevent a backup.
            is_intact = error_code(error) == sqlite3.SQLITE_ERROR
            if not is_intact and getattr(error, "sqlite_errorcode", 0) not in _SIGNS_OF_DAMAGE:
                raise
        finally:
            if handlers_db is not None:
                running[thread] = handlers_db
        if not is_intact:
            self.note_damage(_DAMAGED)
        return is_intact

    def _first_fault(self, path: Path) -> str:
        """Return the first line of a file's `quick_check`."""
        db = self._connect(str(path))
        try:
            db.own("pragma ignore_check_constraints = on")
            return str(read_plainly(db, "pragma quick_check(1)")[0][0])
        finally:
            db.disconnect()

    # --- full disks ---

    def is_lack_of_room(self, error: BaseException) -> bool:
        """Return whether SQLite has met a full disk. It has then undone the transaction, or does so when it closes."""
        return getattr(error, "sqlite_errorcode", 0) in _LACK_OF_ROOM or getattr(error, "errno", 0) in _FULL_ERRNOS


def _data_version(writer: GuardedConnection) -> int:
    """Return a number that changes when another connection commits or empties the WAL. A kept dry run stays."""
    return int(GuardedConnection.own(writer, "pragma data_version")[0][0])
