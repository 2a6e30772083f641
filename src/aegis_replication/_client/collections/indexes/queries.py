"""Translates the field values of a lookup into a range of an index."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from aegis_replication._client.collections.indexes.layout import Index, IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.values import NONE
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.message import Span

_AFTER_VALUES: Final = b"\xff"


@dataclass(frozen=True)
class Interval:
    """The values from `start` (inclusive) to `end` (exclusive), for `Collection.find`. Either may be omitted.

    Only `Interval()` includes the objects whose field is None, which come first.
    """

    start: Any = None
    end: Any = None


class Query(NamedTuple):
    """A range of an index."""

    stored: StoredIndex
    span: Span
    is_point: bool  # the range is one unique entry
    is_fixed: bool  # no record can move to another entry of the range, and no entry to another record


def plan_query(indexes: IndexSet, where: Any, values: dict[str, Any]) -> Query:
    """Return the range of an index that holds the matches of a query."""
    if where is not None:
        if not isinstance(where, Mapping) or where.keys() & values.keys():
            raise InvalidArgument(f"{where!r:.60}: give each field once, as a keyword argument or in a mapping")
        values = {**where, **values}
    ranged = tuple([name for name in values if type(values[name]) is Interval])
    index, equal = _choose_index(indexes, tuple(values), ranged), len(values) - len(ranged)
    parts = [each.encode_query(values[each.path]) for each in index.fields[:equal]]
    prefix, is_complete = index.entries + b"".join(parts), equal == len(index.fields)
    if is_complete and index.declared.unique and NONE not in parts:
        return Query(index, (prefix, prefix + b"\0"), True, False)
    low, high = _bounds(index, equal, values[ranged[0]]) if ranged else (b"", _AFTER_VALUES)
    return Query(index, (prefix + low, prefix + max(low, high)), False, is_complete)


def _choose_index(indexes: IndexSet, names: tuple[str, ...], ranged: tuple[str, ...]) -> StoredIndex:
    """Return the first declared index that serves a query on `names`, so that a later, unbuilt one isn't chosen."""
    if index := indexes.chosen.get((names, ranged)):
        return index
    if not names or ranged[1:]:
        raise InvalidArgument("give the values of one or more fields, of which at most one is an Interval")
    equal = [name for name in names if name not in ranged]
    for index in indexes.declared:
        fields = index.declared.fields
        if {*fields[: len(equal)]} == {*equal} and fields[len(equal) : len(names)] == ranged:
            return indexes.chosen.setdefault((names, ranged), index)
    raise InvalidArgument(
        f"no index of {indexes.schema!r} serves this query: declare and build {Index(*equal, *ranged)!r}. The "
        f"collection has indexes={[each.declared for each in indexes.declared]}"
    )


def _bounds(index: StoredIndex, position: int, interval: Interval) -> tuple[bytes, bytes]:
    """Return the encoded bounds of an interval on a field. An open end includes only values that compare with it."""
    encode = index.fields[position].encode_query
    low, high = (b"" if each is None else encode(each) for each in (interval.start, interval.end))
    if low and high and low[0] != high[0]:
        raise InvalidArgument(f"{interval!r:.200}: its bounds can't be compared: give two values of one kind")
    return low or high[:1], high or (bytes([low[0] + 1]) if low else _AFTER_VALUES)
