"""Finds damage in the file of an SQLiteEngine, and the writes of other programs.

*Damage* is a fault in the file's structure, as `quick_check` finds it. An error of a statement only causes that check,
because a changed function or collation can raise the same one on every replica, where no other copy would help.
"""

import errno
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Lock, get_ident
from typing import Final

from aegis_replication._base.ids import LogIndex
from aegis_replication._base.sqlite_files import ENGINE_FILE, error_code
from aegis_replication.errors import StorageError
from aegis_replication.sqlite._connection import GuardedConnection, read_plainly, running
from aegis_replication.sqlite._seal import broken_seal, remove_seal, seal
from aegis_replication.state_machine._file_health import FileHealth
from aegis_replication.state_machine._redaction import public

_DAMAGED: Final = f"its {ENGINE_FILE} is damaged"
_EDITED: Final = f"another program has written its {ENGINE_FILE}"

# The other extended codes of SQLITE_CORRUPT come from a program's mistakes, as with an external full-text index.
_SIGNS_OF_DAMAGE: Final = sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_IOERR_CORRUPTFS
_FAULTS_OF_STRUCTURE: Final = "*** in database", "wrong # of entries"  # the check reports them before any other
_LACK_OF_ROOM: Final = sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE
_FULL_ERRNOS: Final = errno.ENOSPC, errno.EDQUOT
_EMPTIES_CACHE: Final = sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR  # which also changes the data_version


class SQLiteHealth(FileHealth):
    """The FileHealth of one engine. `connect` returns a connection to a file that can't write, and reports nothing."""

    _path: Path
    _mark: Path  # exists while `is_edited`, so that a restart doesn't forget that

    def __init__(self, connect: Callable[[str], GuardedConnection]) -> None:
        super().__init__()
        self._connect = connect
        self._writer: GuardedConnection | None = None  # while the file is open
        self._version: int | None = None  # the writer's data_version, which only other connections change
        self._is_marked = False
        self._signs = 0  # the errors that have pointed to damage
        self._checking = Lock()

    # --- opening and closing ---

    def before_open(self, path: Path) -> LogIndex | None:
        """Turn to a file. Return the entry at which it was closed, if it has been written since."""
        self._path, self._mark, self._signs = path, Path(f"{path}-edited"), 0
        if is_marked := self._mark.exists():
            self.note_edit(_EDITED)
        self._is_marked = is_marked
        return broken_seal(path)

    def after_open(self, writer: GuardedConnection, *, is_edited: bool) -> None:
        """Begin to watch the open file, which `is_edited` if another program has broken its seal."""
        if is_edited:
            self.note_edit(f"its {ENGINE_FILE} was changed while the node was stopped")
        self._writer, self._version = writer, None
        self.look_for_edit()
        remove_seal(self._path)

    def after_close(self, applied: LogIndex | None) -> None:
        """Seal the closed file, if its last entry is known."""
        self._writer = None
        if applied is not None and not self.is_edited:
            seal(self._path, applied)

    # --- edits ---

    def look_for_edit(self) -> None:
        """In the writer: find out whether another program has written the file."""
        if self._writer is None:
            return
        [(version,)] = GuardedConnection.own(self._writer, "pragma data_version")  # which leaves a kept dry run alone
        if self._version not in (version, None):
            self.note_edit(_EDITED)
        self._version = version
        if (is_edited := self.is_edited) != self._is_marked:
            with suppress(OSError):  # the next call tries again
                self._mark.touch() if is_edited else self._mark.unlink(missing_ok=True)
                self._is_marked = is_edited

    # --- damage ---

    def on_error(self, error: BaseException) -> None:
        """In any thread: take an error of the file. If it points to damage, find out before its request ends."""
        if error_code(error) in _EMPTIES_CACHE:
            self._version = None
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
        if self.is_edited or not self._check(copy):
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
