"""The replacement of decoded sets and dicts by those of `ordered_sets` and `local_times`, which methods get."""

from datetime import datetime
from enum import Enum
from operator import is_
from typing import Any

from aegis_replication._classes.containers import SCALAR_TYPES, field_names, parts_within, set_field
from aegis_replication._classes.local_times import LocalTimeDict
from aegis_replication._classes.ordered_sets import OrderedFrozenSet, OrderedSet, as_ordered_set, is_numeric
from aegis_replication._classes.records import NewerFields


def replace_containers(value: Any, newer: NewerFields, *, sets: bool, dicts: bool) -> Any:
    """Return a decoded value with ordered sets if `sets`, and with dicts that find local times if `dicts`.

    Lists, other dicts and objects change in place. A named tuple that is rebuilt keeps its fields in `newer`.
    """
    kind: Any = type(value)
    if kind in SCALAR_TYPES or isinstance(value, Enum):
        return value

    def replaced(parts: Any) -> Any:
        """Return a list of `parts` with their containers replaced, or `parts` itself if each stays the same object."""
        if SCALAR_TYPES.issuperset(map(type, parts)):
            return parts
        new = [replace_containers(each, newer, sets=sets, dicts=dicts) for each in parts]
        return parts if all(map(is_, new, parts)) else new

    if sets and kind in (set, frozenset):
        if all(map(is_numeric, value)):
            return as_ordered_set(value)
        return (OrderedSet if kind is set else OrderedFrozenSet)(replaced(value))
    if kind is dict:
        items = [*zip(replaced(value), replaced(value.values()), strict=True)]
        if dicts and (not value or any(type(part) is datetime for key in value for part in parts_within(key))):
            return LocalTimeDict(items)
        value.clear()
        value.update(items)
    elif kind is list:
        value[:] = replaced(value)
    elif isinstance(value, tuple):
        if (parts := replaced(value)) is not value:
            unknown, value = newer.get(id(value)), tuple.__new__(kind, parts)
            if unknown:
                newer[id(value)] = value, *unknown[1:]
    elif names := field_names(kind):
        fields = [getattr(value, name, None) for name in names]
        for name, before, after in zip(names, fields, replaced(fields), strict=True):
            if after is not before:
                set_field(value, name, after)
    return value
