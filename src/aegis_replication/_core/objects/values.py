"""The msgpack encoding of the arguments and results of object methods, which preserves their types.

A scalar is encoded as itself. Any other value is an array that starts with a tag.
"""

from collections.abc import Iterable, Mapping, Set
from itertools import chain
from reprlib import repr as shortened
from typing import Any, Final

import msgspec

from aegis_replication.crdt import CausalContext, Read, Replica
from aegis_replication.crdt._incremental import Steps, batches
from aegis_replication.crdt.kernel import kind_named
from aegis_replication.errors import InvalidArgument
from aegis_replication.vector_clock import HybridTimestamp
from aegis_replication.vector_clock.values import plain_scalar

_LIST, _TUPLE, _SET, _DICT, _CONTEXT, _STAMP, _KIND, _READ, _LONG = range(9)
_SCALARS: Final = frozenset((type(None), bool, int, float, str, bytes))

ARGUMENT_DEPTH_MAX: Final = 70
_RESULT_DEPTH_MAX: Final = 2 * ARGUMENT_DEPTH_MAX  # a result holds arguments, inside of maps
_LONG_CHARACTERS_MAX: Final = 40
_LOGICAL_MAX: Final = 2**32  # of a stamp, so that later writes can count on from it


def pack(value: Any, depth: int = _RESULT_DEPTH_MAX) -> Any:
    """Return the encodable form of `value`. Raises InvalidArgument for an unsupported type."""
    if type(value) in _SCALARS or type(value := plain_scalar(value)) in _SCALARS:
        is_long = type(value) is int and not -(2**63) <= value < 2**64  # as the sum in a counter may be
        return [_LONG, hex(value)] if is_long else value
    if not depth:
        raise InvalidArgument("a value is nested too deeply, or contains itself: flatten it")
    tag, parts = _decompose(value)
    return [tag, *[each if type(each) is str else pack(each, depth - 1) for each in parts]]


def encode_in_steps(value: Any) -> Steps[bytes]:
    """Return `pack(value)` as msgpack, with a bounded amount of work in each step."""
    if not isinstance(value, list | tuple | set | dict | Read):
        return msgspec.msgpack.encode(pack(value))
    tag, parts = _decompose(value)
    body, length = bytearray((tag,)), 1
    for batch in batches(parts):
        for each in batch:
            body += msgspec.msgpack.encode(pack(each)) if type(each) in _SCALARS else (yield from encode_in_steps(each))
        length += len(batch)
        yield 1
    return (bytes((0x90 + length,)) if length < 16 else b"\xdd" + length.to_bytes(4)) + body  # an array's header


def _decompose(value: Any) -> tuple[int, Iterable[Any]]:
    """Return the tag and the components of a non-scalar value."""
    match value:
        case HybridTimestamp():
            return _STAMP, (value.physical_ms, value.logical)
        case tuple():
            return _TUPLE, value
        case list():
            return _LIST, value
        case CausalContext():
            return _CONTEXT, (value.to_bytes(),)
        case Mapping():
            return _DICT, chain.from_iterable(value.items())
        case Set():
            return _SET, value
        case Read():
            return _READ, (value.value, value.context)
        case type() if issubclass(value, Replica):
            return _KIND, (value.NAME,)
    raise InvalidArgument(
        f"{shortened(value)} can't be sent to an object: use None, bools, numbers, text, bytes, tuples, lists and dicts"
    )


def unpack(packed: Any, depth: int = _RESULT_DEPTH_MAX) -> Any:
    """Reverse `pack`. Raises ValueError or TypeError for malformed input."""
    if type(packed) in _SCALARS:
        return packed
    if type(packed) is not list or not depth:
        raise ValueError("a malformed value, or one that is nested too deeply")
    tag, *parts = [each if type(each) in _SCALARS else unpack(each, depth - 1) for each in packed]
    if tag in (_LIST, _TUPLE, _SET):
        return (list, tuple, set)[tag](parts)
    if tag == _DICT:
        return dict(zip(parts[::2], parts[1::2], strict=True))
    if tag not in _CONSTRUCTORS:
        raise ValueError(f"a value of the unknown form {tag!r}")
    return _CONSTRUCTORS[tag](*parts)


def _unpack_timestamp(physical_ms: int, logical: int) -> HybridTimestamp:
    """Return a hybrid clock's stamp. Raises ValueError unless every replica can read it back."""
    if not (type(physical_ms) is type(logical) is int and 0 <= physical_ms < 2**63 and 0 <= logical <= _LOGICAL_MAX):
        raise ValueError(f"the timestamp ({physical_ms!r}, {logical!r}) is out of range")
    return HybridTimestamp(physical_ms, logical)


def _unpack_big_int(text: str) -> int:
    """Return an integer of more than 64 bits. Raises ValueError if it exceeds any sum that a counter can reach."""
    if len(text) > _LONG_CHARACTERS_MAX:
        raise ValueError("a number is far too large")
    return int(text, 16)


_CONSTRUCTORS: Final[dict[int, Any]] = {
    _CONTEXT: CausalContext.from_bytes,
    _STAMP: _unpack_timestamp,
    _KIND: kind_named,
    _READ: Read,
    _LONG: _unpack_big_int,
}
