"""Estimates the bytes of each key from a few hundred rows of each table, however large that is.

It halves a table's range of row ids or primary keys repeatedly, and reads the first rows of each part.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from aegis_replication.sqlite._connection import GuardedConnection
from aegis_replication.sqlite._shards.schema import Schema
from aegis_replication.sqlite._shards.walk import Value, Walk, as_value

_HALVINGS: Final = 6
_PART_ROWS: Final = 16
_MIDDLE_BYTES: Final = 8  # of a text, after those that both ends share


class _Part(NamedTuple):
    """Some rows that stand for a range of a table."""

    rows: list[tuple[bytes, int]]  # the key and the bytes of each
    factor: float | None  # how many rows each stands for; None if the range gives no clue


def estimate_sizes(db: GuardedConnection, schema: Schema) -> Iterator[tuple[bytes, int]]:
    """Yield a sample of the sharded tables' keys, with the bytes that each stands for."""
    parts = [(table, part) for table in schema.tables.values() for part in _parts(db, Walk(db, table), [], _HALVINGS)]
    [(rest_bytes,)] = db.own("select page_count * page_size from pragma_page_count, pragma_page_size")
    rest_bytes -= sum(size * (part.factor or 0) for _, part in parts for _, size in part.rows)
    sampled_bytes = sum(size for _, part in parts if part.factor is None for _, size in part.rows)
    for table, (rows, factor) in parts:
        if table.column:
            weight = factor or max(rest_bytes / sampled_bytes, 1)
            yield from ((key, round(size * weight)) for key, size in rows)


def _parts(db: GuardedConnection, walk: Walk, bounds: list[tuple[str, Value]], halvings: int) -> Iterator[_Part]:
    """Yield the parts of the range in which the first column has these bounds, one for each operator at most."""
    column, values = walk.columns[0], [value.content for _, value in bounds]
    where = " and ".join(f"{column} {sign} {value.parameter}" for sign, value in bounds) or "1"
    rows = f"from {walk.source} where {where} order by {column}"
    found = db.own(f"select {walk.key}, {walk.row_bytes}, {as_value(column)} {rows} limit {_PART_ROWS + 1}", *values)
    sample = [(key, size) for key, size, *_ in found[:_PART_ROWS]]
    if len(found) <= _PART_ROWS:
        yield _Part(sample, 1)
        return
    first, following = Value(*found[0][2:]), found[-1][3]
    last = Value(*db.own(f"select {as_value(column)} {rows} desc limit 1", *values)[0])
    if halvings and (middle := _middle(first, last)):
        for sign in "<=", ">":
            yield from _parts(db, walk, [*(dict(bounds) | {sign: middle}).items()], halvings - 1)
    elif len(walk.columns) == 1 and type(first.content) is type(following) is type(last.content) is int:
        yield _Part(sample, (last.content - first.content + 1) / max(following - first.content, 1))
    else:
        yield _Part(sample, None)


def _middle(first: Value, last: Value) -> Value | None:
    """Return the value halfway between two integers, texts or blobs; None for any others."""
    low, high = first.content, last.content
    if first.is_text != last.is_text or type(low) is not type(high) or low == high:
        return None
    if type(low) is bytes:
        shared = next((place for place, (a, b) in enumerate(zip(low, high, strict=False)) if a != b), len(low))
        ends = (int.from_bytes(each[shared:][:_MIDDLE_BYTES].ljust(_MIDDLE_BYTES, b"\0")) for each in (low, high))
        return Value(first.is_text, low[:shared] + (sum(ends) // 2).to_bytes(_MIDDLE_BYTES))
    return Value(False, (low + high) // 2) if type(low) is int else None
