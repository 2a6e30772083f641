"""Joins the rows of an `executemany` into inserts of many rows each, wherever that can't change what it does.

On a table with a trigger, SQLite copies each page that a statement changes, in order to be able to undo it. For a
statement with one row, that costs as much as the insert. The joined statements are the ones that are recorded, so all
replicas still run the same ones.
"""

import re
import sqlite3
from functools import lru_cache
from itertools import chain
from typing import Any, Final, NamedTuple

from aegis_replication.sqlite._connection import GuardedConnection

UNDOES_FAILED_ROWS: Final = sqlite3.sqlite_version_info >= (3, 40, 1)
"""Whether the function in the node's triggers makes SQLite undo any failed statement. 3.37 can keep its first rows."""

_ROWS_MAX: Final = 64  # of one statement
_VALUES_MAX: Final = 999  # which every build of SQLite takes

_INSERT: Final = re.compile(
    r"""(?P<start> \s* (?: insert (?:\s+ or \s+ ignore)? | (?P<replace> (?:insert \s+ or \s+)? replace) ) \s+ into \s+
        (?P<quote> "?) (?P<table> \w+) (?P=quote) (?: \s* \( [\w\s,"]+ \) \s* | \s+ ) values \s* )
    (?P<row> \( \s* \? (?:\s* , \s* \?)* \s* \) )
    (?P<upsert> \s* on \s+ conflict [\w\s,.()"=+]+ )? [\s;]*""",
    re.ASCII | re.IGNORECASE | re.VERBOSE,
)
_READING_WORDS: Final = re.compile(r"\b(select|in|returning)\b", re.IGNORECASE)  # a subquery may run only once

# The node's triggers make SQLite undo a failed statement, unless a definition says ON CONFLICT. The program's triggers
# could see the counter of ids, and foreign keys are checked, only at the end of a statement. So the rows after a
# violation would run too: they could mend it, and the checks of `shard_by` would see them.
_CAN_JOIN: Final = """select 1 from sqlite_temp_schema where tbl_name = ?1 collate nocase
    and not exists (select 1 from sqlite_schema where tbl_name = ?1 collate nocase
        and (type = 'trigger' or instr(lower(sql), 'conflict')))
    and not exists (select 1 from pragma_foreign_key_list(?1))
    and not (?2 and exists (select 1 from sqlite_schema
        where instr(lower(sql), 'references') and instr(lower(sql), lower(?1))))
    limit 1"""


class _JoinedInsert(NamedTuple):
    """An insert of many rows."""

    sql: str
    table: str
    row_count: int
    width: int  # the number of values in each row
    overwrites: bool  # whether a row may change or delete an earlier one


def join_rows(db: GuardedConnection, sql: str, rows: list[tuple[Any, ...]]) -> tuple[str, int, list[tuple[Any, ...]]]:
    """Return a statement that does the same as `sql` for several rows, their number, and the values for each run.

    The runs cover only the first rows, and may be none. One that fails stops at the same row as single ones would, and
    changes only `last_insert_rowid()`.
    """
    joined = _joined(sql) if UNDOES_FAILED_ROWS and len(rows) >= 2 * _ROWS_MAX else None
    if not (joined and {*map(len, rows)} == {joined.width} and db.own(_CAN_JOIN, joined.table, joined.overwrites)):
        return sql, 1, []
    values = chain.from_iterable(rows)
    return joined.sql, joined.row_count, [*zip(*[values] * (joined.row_count * joined.width), strict=False)]


@lru_cache(256)
def _joined(sql: str) -> _JoinedInsert | None:
    """Return the joined form of an insert whose values are all parameters; None for any other statement."""
    if not (found := _INSERT.fullmatch(sql)) or _READING_WORDS.search(upsert := found["upsert"] or ""):
        return None
    width = found["row"].count("?")
    if (row_count := min(_ROWS_MAX, _VALUES_MAX // width)) < 2:
        return None
    rows = ",".join([f"({','.join('?' * width)})"] * row_count)
    text = f"{found['start']}{rows}{upsert}"
    return _JoinedInsert(text, found["table"], row_count, width, bool(found["replace"] or upsert))
