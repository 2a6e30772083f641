"""The query of `aegis sql`, which every SQLiteEngine serves."""

from typing import Any, Final

import msgspec

ROWS_MAX: Final = 10_000
BYTES_MAX: Final = 4 * 2**20
"""The limits of one shard's result."""

SQL_FAILED: Final = "SQL"
"""The kind of the CommandFailed with which an SQLiteEngine refuses the statement."""

NO_SQLITE: Final = "this cluster doesn't run an SQLiteEngine"


class SqlQuery(msgspec.Struct, frozen=True, array_like=True, tag="aegis sql"):
    """One statement that only reads. No class or method of an engine can have the tag as its name."""

    sql: str
    awaits_pruning: bool = False  # instead of skipping the rows of a split's other half


class SqlResult(msgspec.Struct, frozen=True, array_like=True):
    """The rows of a statement. In text that isn't UTF-8, the invalid bytes are escaped."""

    columns: list[str]
    rows: list[tuple[Any, ...]]


SQL_PREFIX: Final = msgspec.msgpack.encode(SqlQuery(""))[:-2]
"""The bytes by which both the engine and the check of permissions recognize the query."""
