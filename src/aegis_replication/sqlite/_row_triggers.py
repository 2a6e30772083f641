"""The writer's temporary triggers, which report each changed row. No file or other connection has them.

A trigger changes SQLite's plans, and so some results. A statement must therefore be replayed with the triggers if the
leader has run it with them, and otherwise without.
"""

import sqlite3
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from xxhash import xxh3_64_intdigest, xxh32_intdigest

from aegis_replication.sqlite._connection import GuardedConnection, is_in_transaction
from aegis_replication.sqlite._tables import quoted, rowid_name, stored_columns

TRIGGER_PREFIX: Final = "aegis_ row trigger: "
"""The start of their names. An authorizer can't tell those from the names in a WITH clause, which must never match."""

_UNWATCHED: Final = """select cast(name as blob), wr, type = 'virtual' from pragma_table_list
    where schema = 'main' and type in ('table', 'virtual') and name not glob 'sqlite_*' and name not glob 'aegis_*'
    and name not in (select tbl_name from sqlite_temp_schema)"""
# A statement may spell a name with a quote in several ways.
_TRIGGERS: Final = """select cast(name as blob) from sqlite_temp_schema where type = 'trigger'
    and (?1 is null or instr(lower(?1), lower(tbl_name)) or tbl_name glob '*["''`]*')"""
_VALUES_PER_CALL: Final = 100  # a function takes at most 127
_ROWID_HIGHEST: Final = 2**63 - 1

_encode = msgspec.msgpack.Encoder().encode


class RowTriggers:
    """The triggers of one connection, and what they have seen."""

    __slots__ = "_db", "_may_be_undone", "are_on", "has_random_rowids", "has_virtual_tables", "total", "took_last_rowid"

    def __init__(self, db: GuardedConnection) -> None:
        self._db = db
        self.are_on: bool | None = False  # None: unknown
        self._may_be_undone = False  # whether the current transaction has switched them
        self.total = 0  # of the hashes of the changed rows, even undone ones. Their order doesn't matter
        self.took_last_rowid = False  # whether a row has got the highest id
        # Whether the triggers have ever met a table that holds that id, or a virtual one, which can't have triggers.
        self.has_random_rowids = self.has_virtual_tables = False

    def on_row(self, *values: Any) -> None:
        """The function `aegis_row`. The values begin with a label of the table and event, and any new row id."""
        self.total += xxh3_64_intdigest(_encode(values))
        if values[1] == _ROWID_HIGHEST:
            self.took_last_rowid = True

    def switch(self, *, on: bool) -> None:
        """Create or drop all triggers, unless that is done."""
        if self.are_on is not on:
            self.are_on = None
            if (self.create_missing() if on else self.drop()) and is_in_transaction(self._db):
                self._may_be_undone = self._db.has_changed_schema = True
            self.are_on = on

    def doubt(self, *, has_ended: bool) -> None:
        """Forget a switch that a rollback may have undone, to a savepoint or in a transaction that `has_ended`."""
        if self._may_be_undone:
            self.are_on, self._may_be_undone = None, not has_ended

    def create_missing(self, *, counts_rows: bool = False) -> bool:
        """Give triggers to the tables without them, and return whether there were any. They may be new, with rows."""
        db, has_created = self._db, False
        for name, lacks_rowid, is_virtual in db.own(_UNWATCHED):
            if is_virtual:
                self.has_virtual_tables = True
                continue
            table, has_created = name.decode(), True
            target, rowid = f"main.{quoted(table)}", "" if lacks_rowid else rowid_name(db, table)
            for event, report in _reports(table, stored_columns(db, table), rowid):
                trigger = quoted(f"{TRIGGER_PREFIX}{event} {table}")
                db.own(f"create temp trigger {trigger} after {event} on {target} begin {report}; end")
                if counts_rows and event == "insert":
                    db.own(f"select count(({report})) from {target} as new")
            if rowid and self._holds_last_rowid(target, rowid):
                self.has_random_rowids = True
        return has_created

    def _holds_last_rowid(self, table: str, rowid: str) -> bool:
        """Return whether a table has a row with the highest id. A damaged one fails only the commands that use it."""
        try:
            return bool(self._db.own(f"select 1 from {table} where {rowid} = {_ROWID_HIGHEST}"))
        except sqlite3.DatabaseError as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_CORRUPT:
                raise
            return False

    def drop(self, sql: str | None = None) -> bool:
        """Drop all triggers, or those of the tables that `sql` may name. Return whether there were any."""
        names = self._db.own(_TRIGGERS, sql)
        for (name,) in names:
            self._db.own(f"drop trigger temp.{quoted(name.decode())}")
        return bool(names)


def _reports(table: str, columns: dict[str, bool], rowid: str) -> Iterator[tuple[str, str]]:
    """Yield each event of a table, with a statement that passes the new values and the old key to `aegis_row`."""
    new = [_readable(f"new.{name}") for name in columns]
    key = [f"old.{rowid}"] if rowid else [_readable(f"old.{name}") for name, is_key in columns.items() if is_key]
    for event, new_rowid, values in (
        ("insert", f"new.{rowid}", new),
        ("update", f"nullif(new.{rowid}, old.{rowid})", key + new),
        ("delete", "null", key or ["null"]),
    ):
        calls = []
        for start in range(0, len(values), _VALUES_PER_CALL):
            label = xxh32_intdigest(f"{event} {table}".encode(), start)
            arguments = ", ".join(values[start : start + _VALUES_PER_CALL])
            calls.append(f"aegis_row({label}, {new_rowid if rowid else 'null'}, {arguments})")
        yield event, f"select {' is '.join(calls)}"


def _readable(column: str) -> str:
    """Return an expression for a value that Python can always take, even text that isn't UTF-8."""
    return f"case typeof({column}) when 'text' then cast({column} as blob) else {column} end"
