"""Finds a field that a hook such as `__post_init__` changes when the receiver's decoder runs it again."""

from collections.abc import Callable, Iterable, Mapping, Set
from functools import lru_cache, partial
from inspect import getattr_static, isdatadescriptor, ismemberdescriptor
from typing import Any, Final, get_origin

import msgspec
from msgspec.inspect import DataclassType, StructType

from aegis_replication._base.typed_decoders import parts_of
from aegis_replication._values.annotations import field_types, is_model, stored_places
from aegis_replication._values.field_errors import FieldError
from aegis_replication._values.round_trip import RoundTrip, compared_fields
from aegis_replication.errors import UNDECODABLE

_CHANGED: Final = (
    "__post_init__ or a setter runs again at the receiver, and would change this field: let it keep a value that is "
    "set, use a default_factory, or annotate the field with aegis.Lossy"
)
_round_trip_of = lru_cache(maxsize=1024)(partial(RoundTrip, may_narrow=True))

type _Encode = Callable[[Any], bytes]


def has_hooks(hint: Any) -> bool:
    """Return whether msgspec runs code of the program that can change a value of this type while it decodes one."""
    records = (each.cls for each in parts_of(hint) if isinstance(each, DataclassType | StructType))
    return any(_has_hook(get_origin(each) or each) for each in records)


def has_setter(cls: type) -> bool:
    """Return whether a field of `cls` is a property or another descriptor, whose code runs when a record is decoded."""
    attributes = (getattr_static(cls, name, None) for name in field_types(cls) or ())
    return any(isdatadescriptor(each) and not ismemberdescriptor(each) for each in attributes)


def require_unchanged(sent: Any, received: Any, encode: _Encode, *, is_exposed: bool = False) -> None:
    """Raise FieldError if a hook has made `received` differ from `sent`, apart from conversions to declared types.

    The values are `is_exposed` if they lie within a record that has a hook.
    """
    found: type = type(received)
    if is_model(found):
        if is_exposed and isinstance(sent, found):
            _round_trip_of(found).check(sent, received)
        elif is_exposed and sent is None:  # any other plain data has become the model by its validation
            raise FieldError("", _CHANGED)
        return
    is_exposed = is_exposed or _has_hook(found)
    if (pairs := _pairs(sent, received, encode)) is None:
        if is_exposed and not _is_read_as(sent, received, encode):
            raise FieldError("", _CHANGED)
        return
    for step, before, after in pairs:
        try:
            require_unchanged(before, after, encode, is_exposed=is_exposed)
        except FieldError as error:
            raise error.within(step) from None


@lru_cache(maxsize=1024)
def _has_hook(cls: type) -> bool:
    """Return whether decoding an instance of `cls` runs code that can change its fields."""
    if hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__"):
        return True
    return not issubclass(cls, tuple) and has_setter(cls)  # the fields of a named tuple are read-only descriptors


def _pairs(sent: Any, received: Any, encode: _Encode) -> Iterable[tuple[str | int, Any, Any]] | None:
    """Return the corresponding parts of two values, with their places; None if they have none.

    A dict's keys may be secret, so its items go by position.
    """
    if (names := _names_of(received)) is not None:
        if _names_of(sent) is None and not isinstance(sent, Mapping | list | tuple):
            return None
        fields = ((name, _field_of(sent, type(received), name), getattr(received, name, None)) for name in names)
        return [each for each in fields if each[1] is not msgspec.UNSET]
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        has_same_keys = sent.keys() == received.keys()
        before, after = [*sent.items()], [(key, received[key]) for key in (sent if has_same_keys else received)]
    elif isinstance(sent, list | tuple | Set) and isinstance(received, Set):
        by_encoding = ({encode(member): member for member in each} for each in (sent, received))
        before, after = ([each[key] for key in sorted(each)] for each in by_encoding)
    elif isinstance(sent, list | tuple | Set) and isinstance(received, list | tuple):
        before, after = [*sent], [*received]
    else:
        return None
    return zip(range(len(before)), before, after, strict=True) if len(before) == len(after) else None


def _names_of(value: object) -> tuple[str, ...] | None:
    """Return the names of the fields that a record must keep; None for any other value."""
    cls: type = type(value)
    return compared_fields(cls)


def _field_of(sent: Any, declared: type, name: str) -> Any:
    """Return what a record, or the dict or list in its place, sends for a field of `declared`; UNSET for nothing."""
    if _names_of(sent) is not None:
        is_private = name.startswith("_") and hasattr(sent, "__attrs_attrs__")  # which msgspec leaves out
        return msgspec.UNSET if is_private else getattr(sent, name, msgspec.UNSET)
    [place] = stored_places(declared, name)
    return (sent if isinstance(sent, Mapping) else dict(enumerate(sent))).get(place, msgspec.UNSET)


def _is_read_as(sent: Any, received: Any, encode: _Encode) -> bool:
    """Return whether a decoder by itself makes `received` of `sent`, as it makes a date of a text."""
    if (encoded := encode(sent)) == encode(received):
        return True
    try:
        return bool(msgspec.msgpack.decode(encoded, type=type(received)) == received or sent == received)
    except UNDECODABLE:
        return bool(sent == received)
