"""The order in which a table stores its rows, for the statements that must visit only a few of them."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from aegis_replication.sqlite._connection import GuardedConnection, read_plainly
from aegis_replication.sqlite._shards.schema import Table
from aegis_replication.sqlite._tables import quoted, rowid_name, stored_columns

_KEY: Final = "select name, coll, desc from pragma_index_xinfo(?) where key order by seqno"
_ROW_BYTES: Final = 8  # beside its values


class Value(NamedTuple):
    """A value of a column. A text is given as bytes, since it needn't be UTF-8."""

    is_text: int
    content: Any

    @property
    def parameter(self) -> str:
        """The placeholder for `content`. The plus removes the affinity of the cast."""
        return "+cast(? as text)" if self.is_text else "?"


Range: TypeAlias = list[tuple[str, str, Value]]
"""Comparisons of the primary key's columns, which one seek finds."""


class Walk:
    """The SQL for the rows of one table, each of which is called `new`."""

    def __init__(self, db: GuardedConnection, table: Table) -> None:
        self.table, self.source = table, f"{quoted(table.name)} as new"
        self.rowid = rowid_name(db, table.name) if table.has_rowid else ""  # also "" if columns hide all its names
        self.has_ties = table.has_rowid and not (self.rowid or table.id_column)  # in the order of `columns`
        if self.has_ties:  # only rows of one key may tie
            parts = [(quoted(table.column or min(table.columns)), " collate binary", False)]
        elif table.has_rowid:
            parts = [(self.rowid or quoted(table.id_column), "", False)]
        else:
            found = read_plainly(db, _KEY, table.name)
            parts = [(quoted(name), f" collate {quoted(by)}", bool(descends)) for name, by, descends in found]
        self.names = [name for name, _, _ in parts]
        self.columns = [f"new.{name}{collation}" for name, collation, _ in parts]
        self.descends = [descends for _, _, descends in parts]
        self.key = f"coalesce({table.key}, x'')" if table.column else "x''"
        lengths = (f"coalesce(length(new.{name}), 0)" for name in stored_columns(db, table.name))
        self.row_bytes = _sum([str(_ROW_BYTES), *lengths])

    @property
    def backwards(self) -> str:
        """The terms of ORDER BY that begin with the last row."""
        return ", ".join(
            f"{each} {'asc' if down else 'desc'}" for each, down in zip(self.columns, self.descends, strict=True)
        )

    def before(self, bound: tuple[Value, ...]) -> Range:
        """Return the rows that precede a bound, and differ from it first in its last column.

        One comparison of all columns couldn't have mixed directions.
        """
        signs = ["="] * (len(bound) - 1) + [">" if self.descends[len(bound) - 1] else "<"]
        return [*zip(self.columns, signs, bound, strict=False)]


def as_sql(terms: Range) -> str:
    """Return the condition for a range."""
    return " and ".join(f"{column} {sign} {value.parameter}" for column, sign, value in terms) or "1"


def values_of(terms: Range) -> list[Any]:
    """Return the parameters of that condition."""
    return [value.content for _, _, value in terms]


def as_value(column: str) -> str:
    """Return the two expressions that read a column as a Value."""
    return f"typeof({column}) = 'text', iif(typeof({column}) = 'text', cast({column} as blob), {column})"


def _sum(terms: Sequence[str]) -> str:
    """Return a sum that stays within SQLite's limit for the depth of an expression."""
    middle = len(terms) // 2
    return f"({_sum(terms[:middle])} + {_sum(terms[middle:])})" if middle else terms[0]
