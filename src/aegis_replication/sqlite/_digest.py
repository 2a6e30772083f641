"""The digest of an SQLiteEngine, which walks through the rows of all tables in parts.

It leaves out whatever may differ between right replicas: the text of a definition, which `ALTER TABLE` rewrites
differently in each version of SQLite, and the structure of a full-text index or an R-tree.
"""

import re
from collections.abc import Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.msgpack import Ext
from xxhash import xxh3_128

from aegis_replication._base.sqlite_files import DECLARATION_TABLE
from aegis_replication.sqlite._connection import GuardedConnection
from aegis_replication.sqlite._tables import quoted, rowid_name, stored_columns

_PART_ROWS, _PART_BYTES = 10_000, 2 * 2**20
_TABLE_ROWS: Final = 100  # as which the statements for one table count
_FETCHED_ROWS: Final = 16  # at once. Any of them may be large
_KEY_BYTES_MAX: Final = 16 * 1024  # in a position

_NAMES: Final = "select type, name from sqlite_schema where name not glob 'sqlite_*' order by 1, 2"
_TABLES: Final = f"""select cast(name as blob), wr, type = 'shadow' and name glob '*_rowid' from pragma_table_list
    where schema = 'main' and name >= ? and (name not glob 'aegis_*' or name = '{DECLARATION_TABLE}')
    and (type = 'table' and (name not glob 'sqlite_*' or name = 'sqlite_sequence')
        or type = 'shadow' and (name glob '*_content' or name glob '*_rowid'))
    order by name"""
_KEY: Final = "select cast(name as blob), cast(coll as blob), desc from pragma_index_xinfo(?) where key order by seqno"
# The pieces of `schema` that are hashed. They aren't SQLite's tokens, but other ones would change every digest.
_PIECE: Final = re.compile(r"""--[^\n]*|/\*.*?\*/|("[^"]*"|'[^']*'|`[^`]*`|\[[^\]]*\]|\w+|\S)""", re.DOTALL)

_encode = msgspec.msgpack.Encoder().encode


class _Position(NamedTuple):
    """The start of a part. Texts in keys are extension values, since they needn't be UTF-8."""

    table: str = ""
    rows: int = 0  # of the table, in earlier parts. It stands in for a key that is too large
    key: tuple[Any, ...] = ()  # of the last of those
    end: tuple[Any, ...] = ()  # the first value of the last key when the walk began, or else it might never catch up


def digest_part(db: GuardedConnection, after: bytes | None) -> tuple[bytes, bytes | None]:
    """Hash the names in the schema, and the rows after a position. Return the hash, and the next position if any."""
    factories = db.row_factory, db.text_factory
    db.row_factory, db.text_factory = None, partial(Ext, 0)
    try:
        return _hash_from(db, msgspec.msgpack.decode(after, type=_Position) if after else _Position())
    finally:
        db.row_factory, db.text_factory = factories


def _hash_from(db: GuardedConnection, start: _Position) -> tuple[bytes, bytes | None]:
    """Return the hash of a part, and the next position."""
    [(schema,)] = db.own("select cast(text as blob) from aegis_schema")
    digest = xxh3_128(_encode(([*filter(None, _PIECE.findall(schema.decode()))], db.own(_NAMES))))
    rows_left, bytes_left = _PART_ROWS, _PART_BYTES
    for name, lacks_rowid, is_rtree in db.own(_TABLES, start.table):
        position = start if name.decode() == start.table else _Position(name.decode())
        if rows_left <= 0:
            return digest.digest(), _encode(position)
        walk, count = _Walk(db, position.table, lacks_rowid, is_rtree), position.rows
        position = position._replace(end=position.end or walk.find_end())
        digest.update(name)
        for rows in walk.read(position):
            digest.update(encoded := _encode(rows))
            count, rows_left, bytes_left = count + len(rows), rows_left - len(rows), bytes_left - len(encoded)
            if rows_left <= 0 or bytes_left <= 0:
                return digest.digest(), _encode(position._replace(rows=count, key=walk.key_of(rows[-1])))
        rows_left -= _TABLE_ROWS
    return digest.digest(), None


class _Walk:
    """Reads a table in the order of its key. For the table of an R-tree's ids, it reads the rows of that tree."""

    def __init__(self, db: GuardedConnection, table: str, lacks_rowid: bool, is_rtree: bool) -> None:
        self._db, self._source = db, f"{quoted(table)} as t"
        self._key: list[tuple[str, bool]]  # each expression, and whether it descends
        columns = [f"t.{name}" for name in stored_columns(db, table)]
        if lacks_rowid:
            found = [(quoted(name.decode()), quoted(by.decode()), down) for name, by, down in db.own(_KEY, table)]
            self._key = [(f"t.{name} collate {by}", down) for name, by, down in found]
            self._key_places = [columns.index(f"t.{name}") for name, _, _ in found]
        elif rowid := rowid_name(db, table):
            if is_rtree:
                tree = table.removesuffix("_rowid")
                columns = [f"tree.{name}" for name in stored_columns(db, tree)]
                self._source += f" cross join {quoted(tree)} as tree on tree._rowid_ = t.{rowid}"
            self._key, self._key_places, columns = [(f"t.{rowid}", False)], [0], [f"t.{rowid}", *columns]
        else:
            self._key, self._key_places, self._source = [], [], f"{self._source} not indexed"
        self._columns = ", ".join(columns)

    def key_of(self, row: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return the key of a row, unless it is too large for a position."""
        return _if_small(tuple(row[place] for place in self._key_places))

    def find_end(self) -> tuple[Any, ...]:
        """Return the first value of the last key, unless there is none or it is too large."""
        for column, descends in self._key[:1]:
            for row in self._db.own(f"select {column} from {self._source} order by 1 {_order(not descends)} limit 1"):
                return _if_small(row)
        return ()

    def read(self, start: _Position) -> Iterator[list[Any]]:
        """Yield the rows after a position, a few at a time."""
        order = ", ".join(f"{column} {_order(descends)}" for column, descends in self._key) or "null"
        end = [(key, ">=" if down else "<=", last) for (key, down), last in zip(self._key, start.end, strict=False)]
        has_key = 0 < len(start.key) == len(self._key)  # a table of that name may have had another
        for terms in self._ranges_after(start.key) if has_key else [[]]:
            where = " and ".join(f"{key} {sign} {_parameter(value)}" for key, sign, value in terms + end) or "1"
            values = [value.data if type(value) is Ext else value for *_, value in terms + end]
            cursor = self._db.execute(
                f"select {self._columns} from {self._source} where {where} order by {order} limit -1 offset ?",
                [*values, 0 if has_key else start.rows],
            )
            yield from iter(partial(cursor.fetchmany, _FETCHED_ROWS), [])

    def _ranges_after(self, key: tuple[Any, ...]) -> Iterator[list[tuple[str, str, Any]]]:
        """Yield the conditions of the ranges after `key`, in order. One comparison can't have mixed directions."""
        equal = [(column, "=", value) for (column, _), value in zip(self._key, key, strict=True)]
        for place, (column, descends) in reversed([*enumerate(self._key)]):
            yield [*equal[:place], (column, "<" if descends else ">", key[place])]


def _order(descends: bool) -> str:
    """Return the word for a direction."""
    return "desc" if descends else "asc"


def _parameter(value: object) -> str:
    """Return the placeholder for a value of a key. The plus removes the affinity of the cast."""
    return "+cast(? as text)" if type(value) is Ext else "?"


def _if_small(key: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return `key` if a position can hold it, and otherwise no values."""
    return key if len(_encode(key)) <= _KEY_BYTES_MAX else ()
