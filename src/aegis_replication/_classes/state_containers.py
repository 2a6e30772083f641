"""The replacement of decoded sets and dicts by those of `ordered_sets` and `local_times`, which methods get."""

from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from operator import is_
from typing import Any
from uuid import UUID
from weakref import ref

import msgspec

from aegis_replication._classes.containers import SCALAR_TYPES, field_names, parts_within, set_field
from aegis_replication._classes.local_times import LocalTimeDict, LocalTimeFrozenSet, LocalTimeSet
from aegis_replication._classes.ordered_sets import OrderedFrozenSet, OrderedSet, as_ordered_set, is_numeric
from aegis_replication._classes.records import NewerFields

_TEXT_TYPES = frozenset((str, bytes))
_ATOMIC_TYPES = SCALAR_TYPES | {bytearray, date, datetime, time, timedelta, Decimal, UUID, msgspec.UnsetType}


def replace_containers(
    value: Any, newer: NewerFields, *, sets: bool, dicts: bool, former: list[ref[Any]] | None = None
) -> Any:
    """Return a decoded value with ordered sets if `sets`, and with containers that find local times if `dicts`.

    Lists, other dicts and objects change in place. A named tuple that is rebuilt keeps its fields in `newer`.
    `former` receives a weak reference to each set that is replaced.
    """
    kind: Any = type(value)
    if kind is set or kind is frozenset:
        if not sets:
            return value
        ordered = OrderedSet if kind is set else OrderedFrozenSet
        if _TEXT_TYPES.issuperset(map(type, value)):
            new = ordered(value)
        elif all(map(is_numeric, value)):
            new = as_ordered_set(value)
        elif dicts and _has_datetime(value):
            new = (LocalTimeSet if kind is set else LocalTimeFrozenSet)(
                _replace_each(value, newer, sets, dicts, former)
            )
        else:
            new = ordered(_replace_each(value, newer, sets, dicts, former))
        if former is not None and new is not value:
            former.append(ref(value))
        return new
    if kind is dict:
        keys = _replace_each(value, newer, sets, dicts, former)
        values = _replace_each(value.values(), newer, sets, dicts, former)
        items = [*zip(keys, values, strict=True)]
        if dicts and (not value or _has_datetime(value)):
            return LocalTimeDict(items)
        value.clear()
        value.update(items)
    elif kind is list:
        value[:] = _replace_each(value, newer, sets, dicts, former)
    elif isinstance(value, Enum):
        return value
    elif isinstance(value, tuple):
        if (parts := _replace_each(value, newer, sets, dicts, former)) is not value:
            unknown, value = newer.get(id(value)), tuple.__new__(kind, parts)
            if unknown:
                newer[id(value)] = value, *unknown[1:]
    else:
        for name in field_names(kind):
            if type(before := getattr(value, name, None)) not in _ATOMIC_TYPES:
                after = replace_containers(before, newer, sets=sets, dicts=dicts, former=former)
                if after is not before:
                    set_field(value, name, after)
    return value


def _has_datetime(keys: Any) -> bool:
    """Return whether one of the keys of a dict, or members of a set, is or holds a datetime."""
    return any(type(part) is datetime for key in keys for part in parts_within(key))


def _replace_each(parts: Any, newer: NewerFields, sets: bool, dicts: bool, former: list[ref[Any]] | None) -> Any:
    """Return a list of `parts` with their containers replaced, or `parts` itself if each stays the same object."""
    if _ATOMIC_TYPES.issuperset(map(type, parts)):
        return parts
    new = [replace_containers(each, newer, sets=sets, dicts=dicts, former=former) for each in parts]
    return parts if all(map(is_, new, parts)) else new


def has_derived_parts(value: Any) -> bool:
    """Return whether a `__post_init__` has left something in a decoded value that `replace_containers` would miss.

    That is an attribute that isn't a field, a set or dict in two places, or a type that decoding doesn't produce.
    """
    parts, seen = [value], set[int]()
    for part in parts:  # the list grows meanwhile
        kind: Any = type(part)
        if kind in _ATOMIC_TYPES:
            continue
        if kind is set or kind is dict:
            if (address := id(part)) in seen:
                return True
            seen.add(address)
            parts += (*part, *part.values()) if kind is dict else part
        elif (names := _fields_without_other_slots(kind)) is not None:
            if not names.issuperset(getattr(part, "__dict__", ())):
                return True
            parts += [getattr(part, name, None) for name in names]
        elif kind is list or kind is frozenset or isinstance(part, tuple):
            parts += part
        elif not isinstance(part, Enum):
            return True
    return False


@cache
def _fields_without_other_slots(cls: Any) -> frozenset[str] | None:
    """Return the field names of a dataclass or struct; None if it has further slots, and for any other class."""
    if not (issubclass(cls, msgspec.Struct) or hasattr(cls, "__dataclass_fields__")):
        return None
    names = frozenset(field_names(cls))
    slots = {name for base in cls.__mro__ for name in vars(base).get("__slots__", ())}
    return names if slots <= names | {"__dict__", "__weakref__"} else None
