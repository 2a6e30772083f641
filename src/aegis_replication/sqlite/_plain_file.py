"""Makes the first state of an SQLiteEngine from a plain SQLite file, which it only reads."""

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from aegis_replication._base.sqlite_files import (
    APPLICATION_ID,
    SCHEMA_ORDER,
    OnStep,
    error_code,
    reporting,
    sort_schema,
)
from aegis_replication.config.per_replica import ReplicaInfo
from aegis_replication.errors import InvalidArgument, StorageError
from aegis_replication.sqlite._connection import GuardedConnection
from aegis_replication.sqlite._obstacles import find_obstacles
from aegis_replication.sqlite._shards.declaration import Declaration
from aegis_replication.sqlite._shards.faults import find_faults

_LOCK_SECONDS: Final = 60  # for which another program may lock the file
_PAGES_PER_STEP, _CHUNK_BYTES = 1024, 2**20
_OBSTACLES_SHOWN: Final = 50
_COPYING: Final = "copying the file, bytes"
_CHECKING: Final = "checking the rules of shard_by"


def adopt(
    source: str,
    target: Path,
    schema: str,
    declaration: Declaration | None,
    configure: Callable[[sqlite3.Connection], None],
    on_step: OnStep,
) -> None:
    """Write an engine's file with the contents of `source`. The directory of `target` needs room for two copies.

    Raises InvalidArgument with all that an engine would refuse, or StorageError.
    """
    copy = target.with_name("copy.db")
    try:
        _copy(Path(os.path.realpath(source)), copy, on_step)
        db = GuardedConnection(str(copy), configure, None, _LOCK_SECONDS)
        try:
            db.text_factory = lambda text: text.decode(errors="backslashreplace")
            obstacles = find_obstacles(db, schema, configure, on_step)
            if declaration is not None:
                obstacles += _broken_rules(
                    db, declaration, ReplicaInfo(target.parent, "restore"), bool(obstacles), on_step
                )
            _refuse(source, obstacles)
            order = db.own(SCHEMA_ORDER)
            _rewrite(db, copy, target, on_step)
        finally:
            db.disconnect()
        copy.unlink()
        _add_own_tables(target, schema, order)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        raise StorageError(f"{source}: {error}. Nothing was restored: {_remedy(error)}") from None


def _broken_rules(
    db: GuardedConnection, declaration: Declaration, replica: ReplicaInfo, has_obstacles: bool, on_step: OnStep
) -> list[str]:
    """Return the faults of the file against `shard_by`. An obstacle, such as a missing function, can hide them."""
    try:
        with reporting(db, lambda: on_step(_CHECKING, 0, 1)):
            return [f"shard_by: {fault}" for fault in find_faults(db, declaration, replica)]
    except sqlite3.OperationalError as error:
        if not (has_obstacles and error_code(error) == sqlite3.SQLITE_ERROR):
            raise
        return []
    finally:
        on_step(_CHECKING, 1, 1)


def _remedy(error: Exception) -> str:
    """Return what to do about an error of SQLite."""
    match error_code(error):
        case sqlite3.SQLITE_BUSY:
            return "stop the program that locks the file"
        case sqlite3.SQLITE_FULL | sqlite3.SQLITE_IOERR:
            return "check the disk, and that TMPDIR has room for twice the file"
        case sqlite3.SQLITE_CANTOPEN | sqlite3.SQLITE_READONLY:
            return "open it once with sqlite3, and let this user read it and its -wal and -shm files"
    return "the file is damaged or incomplete, so take another copy, or use `.recover` in sqlite3"


def _refuse(source: str, obstacles: list[str]) -> None:
    """Raise InvalidArgument, with a note for each of the first `obstacles`, if there are any."""
    if obstacles:
        error = InvalidArgument(f"{source} can't be replicated, so nothing was restored. Correct this in the file:")
        for obstacle in obstacles[:_OBSTACLES_SHOWN]:
            error.add_note(f"- {obstacle}")
        if rest := len(obstacles[_OBSTACLES_SHOWN:]):
            error.add_note(f"- and {rest:,} more")
        raise error


def _copy(source: Path, copy: Path, on_step: OnStep) -> None:
    """Copy the database as of one moment, with what its WAL holds, and without the statistics of ANALYZE."""
    if Path(f"{source}-shm").exists() or not _needs_side_files(source):
        _copy_pages(source, copy, on_step)
    else:
        _copy_files(source, copy, on_step)
    with closing(sqlite3.connect(copy)) as db:
        db.execute("pragma journal_mode = delete")
        for number in "1234":  # they are no data, and would go stale, because no command may renew them
            db.execute(f"drop table if exists sqlite_stat{number}")
        [(page_bytes,)] = db.execute("pragma page_size")
    if source.stat().st_size % page_bytes:  # SQLite would fill the last page with zeros
        raise sqlite3.DatabaseError("it ends within a page")


def _needs_side_files(source: Path) -> bool:
    """Return whether SQLite would have to write beside the file to read it: for its WAL, or to undo a crash."""
    if Path(f"{source}-wal").exists():
        return True
    with closing(sqlite3.connect(f"{source.as_uri()}?mode=ro&nolock=1", uri=True)) as db:  # which can't open a WAL
        try:
            db.execute("pragma schema_version")
        except sqlite3.OperationalError:
            return True
    return False


def _copy_pages(source: Path, copy: Path, on_step: OnStep) -> None:
    """Copy a database that another program may be using."""
    with (
        closing(sqlite3.connect(f"{source.as_uri()}?mode=ro", timeout=_LOCK_SECONDS, uri=True)) as view,
        closing(sqlite3.connect(copy)) as db,
    ):
        view.executescript("begin; select count(*) from sqlite_schema")  # only a read fixes the view
        [(size,)] = view.execute("pragma page_size")
        db.executescript("pragma synchronous = off; pragma journal_mode = off")
        view.backup(
            db,
            pages=_PAGES_PER_STEP,
            progress=lambda _, left, total: on_step(_COPYING, (total - left) * size, total * size),
        )


def _copy_files(source: Path, copy: Path, on_step: OnStep) -> None:
    """Copy the files of a database that no program has open. Raises StorageError if one has changed meanwhile."""

    def stamps() -> dict[str, Any]:
        """Return the size and time of each file, by its suffix."""
        found = {}
        for suffix in "", "-wal", "-journal":
            with suppress(FileNotFoundError):
                found[suffix] = (status := os.stat(f"{source}{suffix}")).st_size, status.st_mtime_ns
        return found

    before, done = stamps(), 0
    for suffix in before:
        with suppress(FileNotFoundError), open(f"{source}{suffix}", "rb") as old, open(f"{copy}{suffix}", "xb") as new:
            while chunk := old.read(_CHUNK_BYTES):
                on_step(_COPYING, done := done + new.write(chunk), sum(size for size, _ in before.values()))
    if stamps() != before:
        raise StorageError(f"{source} has changed while it was read, so nothing was restored: stop its program")


def _rewrite(db: GuardedConnection, copy: Path, target: Path, on_step: OnStep) -> None:
    """Write the database as a file that can shrink. Unlike a plain VACUUM, VACUUM INTO keeps all row ids."""
    total = copy.stat().st_size
    target.touch()
    for setting in "query_only = off", "synchronous = off", "auto_vacuum = full":
        db.own(f"pragma {setting}")
    with reporting(db, lambda: on_step("converting the file, bytes", min(target.stat().st_size, total), total)):
        db.own("vacuum into ?", str(target))
    on_step("converting the file, bytes", total, total)


def _add_own_tables(path: Path, schema: str, order: list[tuple[str, str]]) -> None:
    """Add the node's tables. One keeps the file's application id for an export."""
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.execute("pragma synchronous = off")
        if ("table", "sqlite_sequence") in order:  # VACUUM omits it if no table needs it any more
            db.executescript("create table aegis_ (id integer primary key autoincrement); drop table aegis_")
        db.execute("create table aegis_metadata (key primary key, value) without rowid")
        db.execute("create table aegis_schema as select ? as text, application_id from pragma_application_id", [schema])
        sort_schema(db, order)
        db.executescript(f"pragma application_id = {APPLICATION_ID}; pragma journal_mode = wal")
