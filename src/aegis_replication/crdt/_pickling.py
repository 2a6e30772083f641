"""The helpers with which a replica describes itself to a program's pickler. Nothing here writes or loads a pickle."""

import copyreg
import secrets
import sys
from collections.abc import Iterable
from operator import attrgetter
from types import EllipsisType, FunctionType, MethodType, NoneType, NotImplementedType
from typing import Any, Final

from aegis_replication.crdt.kernel import Kind

_PROTOCOL: Final = 4
_SINGLETON_TYPES: Final = (NoneType, EllipsisType, NotImplementedType)  # pickle needs no names for these


class NewActor:
    """A placeholder that each load turns into a random actor id, since the original and other loads may write too."""

    def __reduce__(self) -> tuple[Any, ...]:
        return new_actor, ()


def new_actor() -> str:
    """Return a random actor id. Stored pickles name this function, so an unpickler needn't allow another package."""
    return secrets.token_hex(8)


def restore(replica: Any, saved: tuple[Any, dict[str, Any]]) -> None:
    """Set the slots of a loaded replica, and call its own `__setstate__`. Stored pickles name this function."""
    state, slots = saved
    for name, value in slots.items():
        setattr(replica, name, value)
    if state is not None:
        replica.__setstate__(state)


def is_picklable(value: object) -> bool:
    """Return whether pickle can save and load `value` and everything that it refers to."""
    pending = [value]
    seen: dict[int, object] = {}  # keeps temporary objects alive, so that their ids aren't reused
    try:
        while pending:
            if id(each := pending.pop()) not in seen:
                seen[id(each)] = each
                pending += _pickled_parts(each)
    except Exception:  # an object may refuse with any error
        return False
    return True


def _pickled_parts(value: Any) -> Iterable[object]:
    """Return the objects that pickle would store for `value`. Raises an exception if it would refuse `value`."""
    kind = type(value)
    if kind in (*_SINGLETON_TYPES, bool, int, float, str, bytes) or (kind is type and value in _SINGLETON_TYPES):
        return ()
    if kind in (tuple, list, set, frozenset, dict):
        return [*value.items()] if kind is dict else [*value]
    if isinstance(value, Kind):  # reducing a replica would examine its clock again, which may refer to the replica
        return kind, value.__getstate__()
    if kind is MethodType and not hasattr(value.__self__, value.__name__):  # it could be saved, but never loaded
        raise LookupError(f"{value.__name__} isn't the name of the method")
    if isinstance(value, (type, FunctionType)):
        reduced: Any = value.__qualname__
    else:
        reducer = copyreg.dispatch_table.get(kind)
        reduced = reducer(value) if reducer else value.__reduce_ex__(_PROTOCOL)
    if not isinstance(reduced, str):
        return *reduced[:3], *(list(items or ()) for items in reduced[3:5]), *reduced[5:]
    if attrgetter(reduced)(sys.modules[value.__module__]) is not value:
        raise LookupError(f"{reduced} names another object")
    return ()
