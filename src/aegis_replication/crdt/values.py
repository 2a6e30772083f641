"""Validation and canonical forms of elements, keys and values, so that all replicas agree on equality.

Python treats 1, 1.0 and True as one dict key, but their encodings differ. Elements and keys are therefore limited to
str, int, bytes and tuples of these. Mutable values are stored in encoded form.
"""

from typing import Any, Final, TypeAlias

import msgspec

from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock import HybridTimestamp
from aegis_replication.vector_clock.codec import count, is_unicode
from aegis_replication.vector_clock.values import Carrier, carried, plain_scalar

Key: TypeAlias = str | int | bytes | tuple[Any, ...]
"""An element of a set, or a key of a map."""

Stamp: TypeAlias = int | HybridTimestamp
"""The time of a write: an integer in a unit that all replicas share, or a HybridTimestamp."""

VALUE: Final = Carrier("a replicated value", has_bytes=True, has_infinity=False, has_scalar_keys=False)
_ENCODER: Final = msgspec.msgpack.Encoder(order="deterministic")


class Frozen(msgspec.Struct, frozen=True, gc=False):
    """A list or a dict, kept as its canonical bytes."""

    encoded: bytes


def checked_key(key: Any) -> Key:
    """Return a valid key. Raises InvalidArgument for floats, bools (both can equal ints) and mutable types."""
    kind = type(key)
    if kind is str:
        if not key.isascii() and not is_unicode(key):
            raise InvalidArgument(f"{key!r} is not Unicode text: give it as bytes")
        return key  # type: ignore[no-any-return]
    if kind is bytes or (kind is int and -(2**63) <= key < 2**64):
        return key  # type: ignore[no-any-return]
    if kind is tuple:
        return tuple(checked_key(part) for part in key)
    if type(plain := plain_scalar(key)) in (int, str, bytes) and plain is not key:
        return checked_key(plain)
    raise InvalidArgument(
        f"{key!r} can't be an element or a key: give text, bytes, a whole number of 64 bits, or a tuple of these"
    )


def read_key(plain: Any) -> Key:
    """Validate a decoded key, converting lists back to tuples."""
    return tuple(map(read_key, plain)) if type(plain) is list else checked_key(plain)


def freeze(value: Any) -> Any:
    """Return the immutable stored form of a value. Raises UnencodableValue if it would not round-trip."""
    kind = type(value)
    if (kind is str and value.isascii()) or value is None or kind is bool or kind is bytes:
        return value
    canonical_value = carried(value, VALUE, "value")
    return Frozen(_ENCODER.encode(canonical_value)) if kind in (list, dict) else canonical_value


def thaw(kept: Any) -> Any:
    """Return the value of a stored form. Lists and dicts are new copies."""
    return msgspec.msgpack.decode(kept.encoded) if type(kept) is Frozen else kept


def plain(kept: Any) -> Any:
    """Return the serializable form of a stored value."""
    return msgspec.Raw(kept.encoded) if type(kept) is Frozen else kept


def canonical(kept: Any) -> bytes:
    """Return the canonical encoding of a key or a stored value, which also serves as its sort key."""
    return kept.encoded if type(kept) is Frozen else _ENCODER.encode(kept)


def stamp_of(timestamp: Stamp | None) -> tuple[int, int]:
    """Return a timestamp as (physical, logical). None becomes (0, 0)."""
    if type(timestamp) is HybridTimestamp:
        return timestamp.physical_ms, timestamp.logical
    return (0, 0) if timestamp is None else (count(timestamp, "timestamp"), 0)


def json_view(value: Any) -> Any:
    """Prepare a value for JSON: sets become sorted lists, and dicts with non-string keys become lists of pairs."""
    if isinstance(value, set | frozenset):
        return [json_view(each) for each in sorted(value, key=canonical)]
    if isinstance(value, dict):
        if all(type(key) is str for key in value):
            return {key: json_view(value[key]) for key in sorted(value)}
        return [[json_view(key), json_view(value[key])] for key in sorted(value, key=canonical)]
    if isinstance(value, list | tuple):
        return [json_view(each) for each in value]
    return value
