"""The warning that a command has set an attribute of a stored object that isn't a field, and is therefore lost.

It isn't an error, because such an attribute may be a cache.
"""

import logging
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import Any, Final, TypeAlias

from aegis_replication._classes.containers import SCALAR_TYPES, field_names, parts_within
from aegis_replication._classes.shapes import StateCodec

_MISSING: Final = object()

_Differences: TypeAlias = dict[tuple[type, str], Any]
"""The values of attributes that a copy lacks or has with another value, by the copy's class and their name."""


def warn_of_lost_attributes(where: str, codec: StateCodec, value: Any, copy: Any, before: bytes | None) -> None:
    """Log the attributes within `value` that its stored `copy` has lost. `before` encodes the previous value."""
    if not (lost := _add_differences(value, copy, {})):
        return
    with suppress(Exception):  # of a user's `__post_init__` or `__eq__`: a warning must not fail the command
        # What `__post_init__` derives isn't lost. It may differ at each load, or still match the previous fields.
        varying = _add_differences(codec.decode(codec.encode(copy)), copy, {})
        previous = [*parts_within(codec.decode(before))] if before else []
        for (cls, name), own in lost.items():
            loaded = (getattr(each, name, _MISSING) for each in previous if type(each) is cls)
            if (cls, name) not in varying and own not in loaded:
                _warn_once(where, cls, name)


def _add_differences(value: Any, copy: Any, found: _Differences) -> _Differences:
    """Add the attributes other than fields in which the objects within `value` and `copy` differ; return `found`."""
    cls: Any = type(copy)
    own_cls: Any = type(value)
    pairs: Iterable[tuple[Any, Any]] = ()
    if fields := field_names(cls):
        for name in (*getattr(value, "__dict__", ()), *(() if own_cls is cls else field_names(own_cls))):
            if name not in fields and _is_lost(value, copy, name):
                found[cls, name] = getattr(value, name)
        for name in fields:
            if type(part := getattr(value, name, None)) not in SCALAR_TYPES:
                _add_differences(part, getattr(copy, name, None), found)
    elif isinstance(value, dict) and isinstance(copy, dict):
        pairs = zip(dict.values(value), dict.values(copy), strict=False) if len(value) == len(copy) else ()
    elif isinstance(value, list | tuple) and isinstance(copy, list | tuple):
        pairs = zip(value, copy, strict=False)
    for part, copied in pairs:
        if type(part) not in SCALAR_TYPES:
            _add_differences(part, copied, found)
    return found


def _is_lost(value: Any, copy: Any, name: str) -> bool:
    """Return whether an attribute differs in `copy`. Special names and cached properties don't count."""
    if name.startswith("__") or hasattr(getattr(type(copy), name, None), "__get__"):
        return False
    try:
        return bool(getattr(value, name) != getattr(copy, name, _MISSING))
    except Exception:  # values such as arrays can't be compared
        return False


@cache
def _warn_once(where: str, cls: type, name: str) -> None:
    """Log the warning once for each attribute of the state, class and name."""
    logging.getLogger("aegis.state_machine").warning(
        "%s doesn't store `%s`, which isn't a field of %s: declare it as one, unless it is derived or a cache",
        where,
        name,
        cls.__qualname__,
    )
