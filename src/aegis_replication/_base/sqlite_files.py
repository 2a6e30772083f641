"""Constants and SQL helpers that SQLiteEngine shares with the restore and the export of plain SQLite files."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, TypeAlias

ENGINE_FILE: Final = "engine.db"
APPLICATION_ID: Final = 0x41454731  # "AEG1": the node's tables have their first layout
DECLARATION_TABLE: Final = "aegis_shard_by"  # a database has it once it follows an engine's `shard_by`
PRUNED_NAME: Final = "pruned"  # in machines/: the rows that were pruned by a `shard_by` that nothing had checked

SCHEMA_ORDER: Final = "select type, name from sqlite_schema order by rowid"
"""The objects of a database, in the order of its dump."""

OnStep: TypeAlias = Callable[[str, int, int], None]
"""Receives the name of a step, how much of it is done, and its total."""

_STEPS_PER_REPORT: Final = 500_000  # of SQLite's machine


def quoted(name: str) -> str:
    """Return a name for use in a statement."""
    return '"{}"'.format(name.replace('"', '""'))


def sort_schema(db: sqlite3.Connection, order: Sequence[tuple[str, str]]) -> None:
    """Restore an earlier SCHEMA_ORDER, so that the dump stays the same. Other objects come last."""
    places = {each: place for place, each in enumerate(order)}
    rows = db.execute("select * from sqlite_schema order by rowid").fetchall()
    if rows != (ordered := sorted(rows, key=lambda row: places.get(row[:2], len(places)))):
        db.executescript("pragma writable_schema = on; begin; delete from sqlite_schema")
        db.executemany("insert into sqlite_schema values (?, ?, ?, ?, ?)", ordered)
        db.commit()
        db.execute("pragma writable_schema = reset")


@contextmanager
def reporting(db: Any, report: Callable[[], object]) -> Iterator[None]:
    """Call `report` now and then during the block's statements. Its exception, or Ctrl-C, ends them and is raised."""
    raised: list[BaseException] = []

    def call() -> bool:
        """Return whether to interrupt the statement. sqlite3 would drop an exception."""
        try:
            report()
        except BaseException as error:
            raised.append(error)
        return bool(raised)

    sqlite3.Connection.set_progress_handler(db, call, _STEPS_PER_REPORT)
    try:
        yield
    except sqlite3.OperationalError as error:
        if error_code(error) != sqlite3.SQLITE_INTERRUPT:
            raise
        raise raised[0] if raised else KeyboardInterrupt from None  # a signal can also arrive before the `try`
    finally:
        sqlite3.Connection.set_progress_handler(db, None, 0)


def error_code(error: BaseException) -> int:
    """Return SQLite's primary result code for an error; 0 if it has none."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF
