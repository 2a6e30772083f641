"""The command `aegis sql`, which reads the tables of an SQLiteEngine."""

import math
from collections.abc import Iterable
from typing import Annotated, Any

from cyclopts import Parameter

from aegis_replication._client.admin.sql import query_sql
from aegis_replication.cli.options import make_command
from aegis_replication.cli.output import print_rows
from aegis_replication.cli.target import CLIENT_OPTIONS, ClientOptions
from aegis_replication.errors import InvalidArgument

app = make_command(
    "sql", 'aegis sql "select name, sql from sqlite_schema"', 'aegis sql "select * from orders limit 10" -o json'
)


@app.default
def sql(
    statement: Annotated[str, Parameter(allow_leading_hyphen=True)], /, *, options: ClientOptions = CLIENT_OPTIONS
) -> None:
    """Run a read-only statement on the tables of an SQLiteEngine, and print its rows. It needs the role admin.

    Each shard runs it by itself, at its own moment, so ORDER BY, LIMIT, joins and totals apply to each shard. With
    several shards, the first column names the shard. A shard's result may have 10,000 rows and 4 MiB. In JSON, a blob
    is an object with the field base64.

    Parameters
    ----------
    statement
        One SQL statement.
    """
    results = options.call(lambda db: query_sql(db._dispatcher, statement))
    columns, *others = (result.columns for result in results.values())
    if any(each != columns for each in others):
        raise InvalidArgument("the shards return different columns, as during a change of the tables: name the columns")
    names = _distinct([*columns, "shard"] if others else columns)
    show = _as_text if options.output == "table" else _as_json
    shown = [names[-1], *names[:-1]] if others else names
    rows = (
        dict(zip(shown, map(show, (shard, *row) if others else row), strict=True))
        for shard, result in results.items()
        for row in result.rows
    )
    print_rows(rows, options.output, columns=shown)


def _distinct(names: Iterable[str]) -> list[str]:
    """Return the names of the columns, with a number after each that is repeated."""
    taken: dict[str, None] = {}
    for name in names:
        candidates = (f"{name}:{number}" if number else name for number in range(len(taken) + 1))
        taken[next(each for each in candidates if each not in taken)] = None
    return [*taken]


def _as_text(value: Any) -> str:
    """Return a value for a table: NULL and blobs as in SQL, and numbers with all their digits."""
    return "NULL" if value is None else f"x'{value.hex()}'" if isinstance(value, bytes) else str(value)


def _as_json(value: Any) -> Any:
    """Return a value for JSON, which has no blobs and no infinity."""
    if isinstance(value, float) and math.isinf(value):
        return str(value)
    return {"base64": value} if isinstance(value, bytes) else value
