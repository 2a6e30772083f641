"""The `shard_by` that an error proposes to an engine which has none."""

import json
import sqlite3
from collections.abc import Container, Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from aegis_replication.sqlite._shards.schema import Schema, Table
from aegis_replication.state_machine._shard_keys import key_paths

_UNKNOWN: Final = "COLUMN"


def suggest(schema: str, files: Iterable[Path], requests: Iterable[type], omitted: Container[str] = ()) -> str:
    """Return a line that declares the tables of the first readable file, or else those that `schema` makes."""
    tables = {name: table for name, table in _read_tables(schema, files).items() if name not in omitted}
    fields = [name for kind in requests for path in key_paths(kind) for name in path if isinstance(name, str)]
    columns = {name: _named_like(table, fields) or _text_key(table) for name, table in tables.items()}
    for name, table in tables.items():  # a child belongs with its parent
        for key in table.foreign_keys:
            targets = key.targets or (tables[key.parent].primary_key if key.parent in tables else ())
            if found := dict(zip(targets, key.columns, strict=False)).get(columns.get(key.parent, "")):
                columns[name] = _named_like(table, fields) or found
    declared = {tables[name].name: column or _UNKNOWN for name, column in columns.items()}
    return f"shard_by = {json.dumps(declared or {'TABLE': _UNKNOWN}, ensure_ascii=False)}"


def _read_tables(schema: str, files: Iterable[Path]) -> dict[str, Table]:
    """Return the tables, as far as they can be read. Even a read-only connection would create files beside a WAL."""
    for path in files:
        uri = f"{path.absolute().as_uri()}?immutable=1"
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as db:
            if tables := Schema(db).tables:
                return tables
    with closing(sqlite3.connect(":memory:")) as db:
        db.setlimit(sqlite3.SQLITE_LIMIT_ATTACHED, 0)
        with suppress(sqlite3.Error):  # it may need a function from `configure`
            db.executescript(schema)
        return Schema(db).tables


def _named_like(table: Table, fields: list[str]) -> str:
    """Return a column with the name of a marked field; "" if there is none."""
    stems = [each.lower().removesuffix("_id") for each in fields]
    return next((column for stem in stems for column in table.columns if column.removesuffix("_id") == stem), "")


def _text_key(table: Table) -> str:
    """Return the first column of the primary key, unless SQLite generates it."""
    return table.primary_key[0] if table.primary_key and not table.id_column else ""
