"""Translates the field values of a lookup into a range of an index."""

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final, Self

import msgspec

from aegis_replication._client.collections.indexes.layout import Index, IndexSet, StoredIndex
from aegis_replication._client.collections.indexes.values import NONE, Field
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.commands import prefix_end
from aegis_replication.state_machine.message import Span

_AFTER_VALUES: Final = b"\xff"
_SURROGATES: Final = range(0xD800, 0xE000)  # UTF-8 can't encode them
_IS_LITERAL: Final = attrgetter("is_literal")
_READ_OPTIONS: Final = frozenset(("consistency", "replica", "max_staleness"))


@dataclass(frozen=True)
class Interval:
    """The values from `start` (inclusive) to `end` (exclusive), for `Collection.find`. Either may be omitted.

    Only `Interval()` includes the objects whose field is None, which come first.
    """

    start: Any = None
    end: Any = None

    @classmethod
    def prefix(cls, prefix: str | bytes) -> Self:
        """Return the interval of all texts, or all bytes, that begin with `prefix`."""
        if isinstance(prefix, bytes):
            return cls(prefix, prefix_end(prefix))
        if not isinstance(prefix, str):
            raise InvalidArgument(f"Interval.prefix({prefix!r:.60}): give text or bytes")
        if not (stem := prefix.rstrip(chr(sys.maxunicode))):
            return cls(prefix)
        following = ord(stem[-1]) + 1
        return cls(prefix, stem[:-1] + chr(_SURROGATES.stop if following in _SURROGATES else following))


class Query(msgspec.Struct, frozen=True):
    """A range of an index."""

    stored: StoredIndex
    span: Span
    is_point: bool  # the range is one unique entry, and the places of its duplicates
    is_fixed: bool  # no record can move to another entry of the range, and no entry to another record
    values: dict[str, Any]  # by the path of each field

    def is_literal(self) -> bool:
        """Return whether an empty result is final, because no value can have been given in the wrong form."""
        return all(map(_IS_LITERAL, self.stored.fields[: len(self.values)]))


def plan_query(indexes: IndexSet, where: Any, values: dict[str, Any]) -> Query:
    """Return the range of an index that holds the matches of a query."""
    if where is not None:
        if not isinstance(where, Mapping) or where.keys() & values.keys():
            raise InvalidArgument(f"{where!r:.60}: give each field once, as a keyword argument or in a mapping")
        values = {**where, **values}
    has_interval = Interval in map(type, values.values())
    ranged = tuple(name for name in values if type(values[name]) is Interval) if has_interval else ()
    return _range_of(_choose_index(indexes, tuple(values), ranged), values, len(values) - len(ranged))


def normalized_query(query: Query) -> Query | None:
    """Return `query` with its values as their fields would hold them, or None if that changes nothing.

    The bounds of an interval stay as they are, because a conversion needn't preserve the order.
    """
    values = query.values
    fields = [each for each in query.stored.fields[: len(values)] if type(values[each.path]) is not Interval]
    changed = {each.path: new for each in fields if (new := each.normalize(values[each.path])) is not values[each.path]}
    other = _range_of(query.stored, values | changed, len(fields)) if changed else query
    return None if other.span == query.span else other


def _range_of(index: StoredIndex, values: dict[str, Any], equal: int) -> Query:
    """Return the range for the `values` of the first `equal` fields, and for the Interval of the next one, if any."""
    parts = [each.encode_query(values[each.path]) for each in index.fields[:equal]]
    prefix = index.entries + b"".join(parts)
    is_complete = equal == len(index.fields)
    if is_complete and index.declared.unique and NONE not in parts:
        return Query(index, (prefix, prefix + b"\1"), True, False, values)
    low, high = _bounds(index, equal, values[index.fields[equal].path]) if equal < len(values) else (b"", _AFTER_VALUES)
    return Query(index, (prefix + low, prefix + max(low, high)), False, is_complete, values)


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
    for name in names:
        _check_field(indexes.schema.kind, name)
    raise InvalidArgument(
        f"no index of {indexes.schema!r} serves this query: declare and build {Index(*equal, *ranged)!r}. The "
        f"collection has indexes={[each.declared for each in indexes.declared]}"
    )


def _check_field(record: Any, name: object) -> None:
    """Raise InvalidArgument unless the type `record` has a field `name` on which an index is possible."""
    if not isinstance(name, str):
        raise InvalidArgument(f"lookup by {name!r:.60}: give the name of a field as text")
    try:
        Field(record, name, "lookup by")
    except InvalidArgument:
        if name in _READ_OPTIONS:
            raise InvalidArgument(f"a lookup always reads from the leaders: omit {name}=") from None
        raise


def _bounds(index: StoredIndex, position: int, interval: Interval) -> tuple[bytes, bytes]:
    """Return the encoded bounds of an interval on a field. An open end includes only values that compare with it."""
    encode = index.fields[position].encode_query
    low, high = (b"" if each is None else encode(each) for each in (interval.start, interval.end))
    if low and high and low[0] != high[0]:
        raise InvalidArgument(f"{interval!r:.200}: its bounds can't be compared: give two values of one kind")
    return low or high[:1], high or (bytes([low[0] + 1]) if low else _AFTER_VALUES)
