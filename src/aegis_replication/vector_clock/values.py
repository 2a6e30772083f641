"""Validation that application values round-trip through bytes or JSON. Errors give the path of the invalid part."""

import math
from enum import Enum
from typing import Any, Final, NamedTuple

import msgspec

from aegis_replication._base.arguments import as_builtin_value, as_real_number, as_whole_number
from aegis_replication.errors import UnencodableValue
from aegis_replication.vector_clock.codec import is_unicode

DEPTH_MAX: Final = 64
_SCALAR_TYPES: Final = (type(None), bool, int, float, str, bytes)
_PLAIN_TYPES: Final = frozenset({*_SCALAR_TYPES, list, dict, tuple})


class Carrier(NamedTuple):
    """The types that a format supports besides None, bools, numbers, str, lists and dicts with str keys."""

    name: str
    has_bytes: bool
    has_infinity: bool
    has_scalar_keys: bool  # dict keys other than str


BYTES: Final = Carrier("bytes", has_bytes=True, has_infinity=True, has_scalar_keys=True)
JSON: Final = Carrier("JSON", has_bytes=False, has_infinity=False, has_scalar_keys=False)


def carried(value: Any, carrier: Carrier, path: str, depth: int = DEPTH_MAX) -> Any:
    """Return the canonical form of a value, with dicts sorted by encoded key.

    Raises UnencodableValue if any part would not round-trip.
    """
    value = plain_scalar(value)
    kind = type(value)
    if kind is list and depth:
        return [carried(each, carrier, f"{path}[{at}]", depth - 1) for at, each in enumerate(value)]
    if kind is dict and depth:
        checked = {_checked_dict_key(key, carrier, path): each for key, each in value.items()}
        return {
            key: carried(checked[key], carrier, f"{path}[{key!r}]", depth - 1)
            for key in sorted(checked, key=msgspec.msgpack.encode)
        }
    if reason := _unencodable_reason(value, carrier):
        raise UnencodableValue(path, carrier.name, reason)
    return value + 0.0 if kind is float else value  # -0.0 equals 0.0, and so must its bytes


def plain_scalar(value: Any) -> Any:
    """Convert a scalar of another library, such as NumPy, to the equal built-in. Return other values unchanged."""
    if type(value) in _PLAIN_TYPES or isinstance(value, Enum):  # converting an enum member would lose its name
        return value
    if (whole := as_whole_number(value)) is not None:
        return whole
    real = as_real_number(value)
    return real if real is not None and real == value else as_builtin_value(value)


def _checked_dict_key(key: Any, carrier: Carrier, path: str) -> Any:
    key = plain_scalar(key)
    if type(key) is not str and type(key) in _SCALAR_TYPES and not carrier.has_scalar_keys:
        raise UnencodableValue(
            path, carrier.name, f"the key {key!r} would be decoded as text: use text keys, or to_bytes()"
        )
    if reason := _unencodable_reason(key, carrier):
        raise UnencodableValue(path, carrier.name, f"the key {key!r}: {reason}")
    return key


def _unencodable_reason(value: Any, carrier: Carrier) -> str | None:
    """Return why a leaf or a too deeply nested container can't be encoded, or None if it can."""
    kind = type(value)
    if kind is str:
        return None if value.isascii() or is_unicode(value) else "it is not Unicode text: give it as bytes"
    if kind is int:
        return None if -(2**63) <= value < 2**64 else "it has more than 64 bits: give it as text"
    if kind is float:
        if math.isnan(value):
            return "NaN doesn't equal itself, so it can't round-trip: use None"
        return (
            "infinity is not supported: use None, or text" if math.isinf(value) and not carrier.has_infinity else None
        )
    if kind is bytes:
        return None if carrier.has_bytes else "bytes are not supported: use text, such as base64"
    if kind in _SCALAR_TYPES:
        return None
    if kind is tuple:
        return "a tuple would be decoded as a list: use a list"
    if kind in (list, dict):
        return f"lists and dicts can be nested at most {DEPTH_MAX} deep and can't be keys"
    return f"a {kind.__name__} can't round-trip: use None, bools, numbers, text, bytes, lists and dicts"
