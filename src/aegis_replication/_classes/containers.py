"""Containers within users' values: sets get the same order everywhere, and types that snapshots lose are found."""

import copy
import dataclasses
from collections.abc import Callable, Iterable
from functools import cache
from operator import attrgetter, is_
from typing import Any

import msgspec

from aegis_replication._classes.ordered_sets import OrderedFrozenSet, OrderedSet, as_ordered_set

_SCALAR_TYPES = frozenset((type(None), bool, int, float, str, bytes))
_PRESERVED_CONTAINER_TYPES = frozenset((dict, list, set, frozenset, OrderedSet, OrderedFrozenSet))

_CONTAINER_ADVICE = {
    "defaultdict": "use a dict, and `get(key, 0)` or `setdefault(key, [])` where a key may be missing",
    "Counter": "use a dict, and count by `counts[key] = counts.get(key, 0) + 1`",
    "OrderedDict": "use a dict, which keeps the order of its keys, too",
    "deque": "use a list, and `pop(0)` to take its first element",
}


class ManagedDict(dict[Any, Any]):
    """The base of the dicts that this package puts into a user's state in place of plain ones."""

    __slots__ = ()


def in_order(value: Any) -> Any:
    """Return `value` with the same order in every process for each set within it. Lists and objects change in place."""
    kind: Any = type(value)
    if kind in _SCALAR_TYPES:
        return value
    if kind is set or kind is frozenset:
        return as_ordered_set(value)
    if kind is dict:
        return {in_order(key): in_order(each) for key, each in value.items()}
    if kind is list:
        value[:] = map(in_order, value)
    elif isinstance(value, tuple):
        return tuple(map(in_order, value)) if kind is tuple else kind(*map(in_order, value))
    else:
        for name in _field_names(kind):
            before = getattr(value, name)
            after = in_order(before)
            if after is not before:
                _set_field(value, name, after)
    return value


def set_defaults(value: Any) -> Any:
    """Set the fields of dataclasses within `value` that decoding has left to the default on their class; return it."""
    kind: Any = type(value)
    if hasattr(kind, "__dataclass_fields__"):
        for name in _field_names(kind):
            _set_field(value, name, getattr(value, name))
    if parts_of := _classify_type(kind)[1]:
        for part in (*value, *parts_of(value)) if kind is dict else parts_of(value):
            if type(part) not in _SCALAR_TYPES:
                set_defaults(part)
    return value


def needs_copy(default: Any) -> bool:
    """Return whether the default of a field is a container or object that values must not share."""
    if isinstance(default, tuple):
        return any(map(needs_copy, default))
    kind: Any = type(default)
    return issubclass(kind, (list, dict, set, bytearray)) or bool(_field_names(kind))


def copy_defaults(value: Any, default_ids: frozenset[int]) -> Any:
    """Return a decoded value with a copy in place of each object in `default_ids`. Only tuples are rebuilt."""
    kind: Any = type(value)
    if id(value) in default_ids:
        return copy.deepcopy(value)
    if kind is list or kind is dict:
        for key, part in enumerate(value) if kind is list else value.items():
            if type(part) not in _SCALAR_TYPES:
                value[key] = copy_defaults(part, default_ids)
    elif isinstance(value, tuple):
        parts = [copy_defaults(part, default_ids) for part in value]
        return value if all(map(is_, parts, value)) else tuple.__new__(kind, parts)
    else:
        for name in _field_names(kind):
            before = getattr(value, name)
            if (after := copy_defaults(before, default_ids)) is not before:
                _set_field(value, name, after)
    return value


def find_unpreserved_type(value: Any, *, has_parts: bool = True) -> str:
    """Return the name of the first type within `value` that a snapshot turns into a builtin one, such as defaultdict.

    Returns "" if there is none. `has_parts` is False for a value that can't hold further containers.
    """
    kind: Any = type(value)
    name, parts_of = _classify_type(kind)
    if name or parts_of is None or not has_parts:
        return name
    for part in parts_of(value):
        if type(part) not in _SCALAR_TYPES and (name := find_unpreserved_type(part)):
            return name
    return ""


@cache
def _classify_type(cls: Any) -> tuple[str, Callable[[Any], Iterable[Any]] | None]:
    """Return the name of `cls` if a snapshot loses that type, else "", and a function that returns a value's parts.

    The function is None if there are no parts that need to be searched for containers.
    """
    if (
        issubclass(cls, (dict, list, set, frozenset))
        and cls not in _PRESERVED_CONTAINER_TYPES
        and not issubclass(cls, ManagedDict)
    ):
        return str(cls.__name__), None
    if issubclass(cls, dict):
        return "", dict.values
    if issubclass(cls, (list, tuple)):
        return "", iter
    names = _field_names(cls)
    return "", attrgetter(names[0], *names) if names else None  # two names at least, so that it gives a tuple


def instead_of(container: str, otherwise: str = "use a plain dict, list or set") -> str:
    """Return advice, as a clause, on what to use in a state in place of a container type of this name."""
    return _CONTAINER_ADVICE.get(container, otherwise)


@cache
def _field_names(cls: Any) -> tuple[str, ...]:
    """Return the names of the fields of a msgspec.Struct or a dataclass; none for any other class."""
    if issubclass(cls, msgspec.Struct):
        names: tuple[str, ...] = cls.__struct_fields__
        return names
    return tuple(field.name for field in dataclasses.fields(cls)) if dataclasses.is_dataclass(cls) else ()


def _set_field(owner: Any, name: str, value: Any) -> None:
    """Set a field of an object that may be frozen."""
    if isinstance(owner, msgspec.Struct):
        msgspec.structs.force_setattr(owner, name, value)
    else:
        object.__setattr__(owner, name, value)
