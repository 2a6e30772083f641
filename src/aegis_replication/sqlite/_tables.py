"""The columns and keys of a table, as the checksums and the digest name them in their statements."""

from typing import Final

from aegis_replication._base.sqlite_files import quoted as quoted
from aegis_replication.sqlite._connection import GuardedConnection

# Computing a virtual column can fail. The cast makes a name independent of the `text_factory`.
_STORED_COLUMNS: Final = "select cast(name as blob), pk from pragma_table_xinfo(?) where hidden in (0, 3) order by cid"
_ALL_COLUMNS: Final = "select cast(lower(name) as blob) from pragma_table_xinfo(?)"


def stored_columns(db: GuardedConnection, table: str) -> dict[str, bool]:
    """Return the quoted names of the columns that a table stores, each with whether it is in the primary key."""
    return {quoted(name.decode()): bool(place) for name, place in db.own(_STORED_COLUMNS, table)}


def rowid_name(db: GuardedConnection, table: str) -> str:
    """Return a name for the row id of a table that has one; "" if its columns hide all three."""
    taken = {name.decode() for (name,) in db.own(_ALL_COLUMNS, table)}
    return next((name for name in ("_rowid_", "rowid", "oid") if name not in taken), "")
