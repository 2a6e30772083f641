"""A deep copy of a host that shares its immutable values, for which `copy.deepcopy` would need most of the time."""

from collections import deque
from enum import Enum
from functools import cache
from types import FunctionType, NoneType
from typing import Any

import msgspec

from aegis_replication.log import EntryId
from aegis_replication.raft import RaftConfig
from tests.support.attributes import attributes_of

# No host changes its RaftConfig.
_IMMUTABLE = (NoneType, int, float, str, bytes, frozenset, Enum, FunctionType, EntryId, RaftConfig)


def deep_copy(original: Any) -> Any:
    """Return a copy that shares nothing mutable with `original`."""
    return _copy(original, {})


@cache
def _is_shared(kind: type) -> bool:
    return issubclass(kind, _IMMUTABLE) or (issubclass(kind, msgspec.Struct) and kind.__struct_config__.frozen)


def _copy(value: Any, copies: dict[int, Any]) -> Any:
    """Copy `value`. `copies` maps the ids of copied objects to their copies, so that two references stay one object."""
    kind = type(value)
    if _is_shared(kind):
        return value
    if id(value) in copies:
        return copies[id(value)]
    if kind is dict:
        copy = _copy_values(value, copies)
    elif kind is set:
        copy = value.copy()
    elif kind is list or kind is tuple:
        copy = kind(_copy_items(value, copies))
    elif kind is deque:
        copy = deque(_copy_items(value, copies), value.maxlen)
    elif isinstance(value, tuple):
        copy = kind._make(_copy_items(value, copies))
    elif isinstance(value, msgspec.Struct):
        copy = kind(*_copy_items(msgspec.structs.astuple(value), copies))
    else:
        # The copy is recorded before its attributes, which may refer back to it.
        copy = copies[id(value)] = object.__new__(kind)
        if hasattr(value, "__slots__"):
            for name, each in _copy_values(attributes_of(value), copies).items():
                setattr(copy, name, each)
        else:
            copy.__dict__ = _copy_values(vars(value), copies)
    copies[id(value)] = copy
    return copy


def _copy_items(items: Any, copies: dict[int, Any]) -> list[Any]:
    return [each if _is_shared(type(each)) else _copy(each, copies) for each in items]


def _copy_values(mapping: dict[Any, Any], copies: dict[int, Any]) -> dict[Any, Any]:
    return {key: each if _is_shared(type(each)) else _copy(each, copies) for key, each in mapping.items()}
