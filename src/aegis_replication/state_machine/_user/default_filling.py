"""Fill in the defaults that encoded dataclasses omit, so that replicas can compare them.

A dataclass that was decoded without a field is also encoded without it, unlike an equal one from its constructor.
Setting the field would put it into snapshots, which an older class then couldn't load. So the bytes pass through
*stand-ins*: structs with the same fields, which msgspec fills in without running Python code for each object.
"""

from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, Literal, TypeAlias, Union

import msgspec
from msgspec import inspect

from aegis_replication.errors import UNDECODABLE

_Encode: TypeAlias = Callable[[Any], bytes]

_ABSENT: Final = msgspec.Raw(b"\xc1")  # msgpack never uses this byte, so it differs from every value
_ATOMIC_HINTS: Final = {
    type(inspect.type_info(hint)): hint
    for hint in (None, bool, int, float, str, bytes, bytearray, datetime, date, time, timedelta, Decimal)
} | {inspect.UUIDType: str}


def make_default_filler(hint: Any, encode: _Encode) -> Callable[[bytes], bytes]:
    """Return a function that adds the omitted defaults to an encoded value. Its result is only for comparisons."""
    try:
        decode = msgspec.msgpack.Decoder(_stand_in(inspect.type_info(hint), encode)).decode
    except (TypeError, ValueError):  # structs allow fewer unions than dataclasses, and fewer names than a TypedDict
        return bytes

    def fill(data: bytes) -> bytes:
        """Return `data` with all defaults."""
        try:
            return encode(decode(data))
        except UNDECODABLE:  # a default or __post_init__ has given a field a value of another type
            return data

    return fill


def _stand_in(info: inspect.Type, encode: _Encode) -> Any:
    """Return an annotation that reads the same bytes as `info`, with a stand-in for each class with fields."""

    def generic(origin: Any, *parts: inspect.Type) -> Any:
        """Return `origin[...]` of the stand-ins for `parts`."""
        return origin[tuple(_stand_in(part, encode) for part in parts)]

    match info:
        case inspect.Metadata():
            return _stand_in(info.type, encode)
        case inspect.EnumType():
            return info.cls
        case inspect.LiteralType():
            return Literal[info.values]
        case inspect.UnionType():
            return generic(Union, *info.types)
        case inspect.TupleType():
            return generic(tuple, *info.item_types)
        case inspect.NamedTupleType():
            return generic(tuple, *(field.type for field in info.fields))
        case inspect.CollectionType():  # a tuple can be a key, and keeps the order in which a set was encoded
            return tuple[_stand_in(info.item_type, encode), ...]  # type: ignore[misc]
        case inspect.DictType():
            return generic(dict, info.key_type, info.value_type)
        case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType():
            fields = [(f"field{number}", *_stand_in_field(field, encode)) for number, field in enumerate(info.fields)]
            layout = {name: getattr(info, name) for name in ("array_like", "tag", "tag_field") if hasattr(info, name)}
            return msgspec.defstruct("StandIn", fields, eq=False, gc=False, **layout)  # without eq, it can be a key
    return _ATOMIC_HINTS[type(info)]


def _stand_in_field(field: inspect.Field, encode: _Encode) -> tuple[Any, Any]:
    """Return the annotation and definition of a field. Its default has the stored form, such as 0.0 for a float's 0."""
    hint = _stand_in(field.type, encode)
    try:
        default = msgspec.Raw(encode(msgspec.msgpack.decode(encode(field.default), type=hint)))
    except (*UNDECODABLE, ValueError, OverflowError):  # it has no default that could be stored
        default = _ABSENT
    return hint, msgspec.field(default=default, name=field.encode_name)
