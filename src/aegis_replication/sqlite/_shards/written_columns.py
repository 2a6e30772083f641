"""The columns of a row that is being written, as RETURNING, an upsert and a trigger see it.

Its key is the request's, or else the check of writes refuses the command. So its links are own without any premise.
"""

from collections.abc import Sequence
from typing import Final

from aegis_replication._base.sql_tokens import lower
from aegis_replication.sqlite._shards.columns import OPEN, Column, always_own, columns_of, without_affinity
from aegis_replication.sqlite._shards.proofs import Claim
from aegis_replication.sqlite._shards.schema import Schema, Table, Trigger
from aegis_replication.sqlite._shards.scopes import Level, Source
from aegis_replication.sqlite._shards.syntax import Expression, Name

_ROWS_BY_EVENT: Final = {"insert": ["new"], "update": ["new", "old"], "delete": ["old"]}


def written_row(schema: Schema, name: str, alias: str) -> Source:
    """Return the source for a stored row of a write's target."""
    if (table := schema.tables.get(name)) is None:
        return Source(alias, OPEN)
    return Source.of_table(alias, table, _own_columns(schema, table))


def excluded_row(schema: Schema, name: str, conflicting: Sequence[Expression]) -> Source:
    """Return the source for the row that an upsert doesn't insert, because of an index on the `conflicting` columns.

    No constraint checks its ids and references, so only those are own that equal the stored row's.
    """
    if (table := schema.tables.get(name)) is None:
        return Source("excluded", OPEN)
    collated = {name for each in table.indexes for name, kind in zip(each.columns, each.collations) if kind != "BINARY"}
    kept = {each.column for each in conflicting if isinstance(each, Name)} - collated | {lower(table.column)}
    columns = {
        name: column if name in kept else Column(name, column.traits)
        for name, column in _own_columns(schema, table).items()
    }
    return Source.of_table("excluded", table, columns)


def trigger_rows(schema: Schema, trigger: Trigger) -> Level:
    """Return the rows `new` and `old`, as far as a trigger has them. One of a view or a local table has no key."""
    if (table := schema.tables.get(trigger.table)) is None:
        return Level([Source(alias, OPEN) for alias in _ROWS_BY_EVENT[trigger.event]])
    columns = _own_columns(schema, table)
    for name, column in columns.items():
        if not (table.column or table.is_local):  # the table stays empty until it is declared, and is then checked
            columns[name] = Column(name, content=always_own, not_null=())
        elif name != table.row_id:
            columns[name] = without_affinity(column)
    sources = [Source.of_table(alias, table, columns) for alias in _ROWS_BY_EVENT[trigger.event]]
    for source in sources:
        source.is_stored = False
    return Level(sources)


def _own_columns(schema: Schema, table: Table) -> dict[str, Column]:
    """Return the columns of a row of the request."""
    return {name: column.only_with(()) for name, column in columns_of(schema, table, Claim(())).items()}
