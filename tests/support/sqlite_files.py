"""Plain SQLite files, for the tests of their restore and export."""

import sqlite3
from contextlib import closing


def write(path, script):
    """Run a script on the file at `path`, and return the path."""
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        db.executescript(f"pragma synchronous = off; {script}")
    return path


def read(path, sql):
    with closing(sqlite3.connect(path)) as db:
        return db.execute(sql).fetchall()


def contents(path):
    """Return the definitions in their order, all stored rows with their row ids, and the header's numbers."""
    tables = read(
        path, "select name, wr from pragma_table_list where type in ('table', 'shadow') and name not like '%_schema'"
    )
    return (
        read(path, "select type, name, sql from sqlite_schema order by rowid"),
        {name: read(path, f'select {"" if lacks_rowid else "rowid,"} * from "{name}"') for name, lacks_rowid in tables},
        read(path, "select * from pragma_user_version, pragma_application_id, pragma_integrity_check"),
    )
