"""The defaults of an own machine's commands that a factory computes. The leader logs them, so that replicas agree."""

import dataclasses
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

import msgspec

from aegis_replication._classes.fields import join_container, split_container
from aegis_replication._classes.records import is_encoded_as
from aegis_replication.errors import InvalidArgument

_CONSTANT: Final = (msgspec.NODEFAULT, dataclasses.MISSING, list, dict, set, frozenset, tuple, bytearray)
_decode_parts = msgspec.msgpack.Decoder(list[msgspec.Raw] | dict[Any, msgspec.Raw]).decode
_struct_fields = lru_cache(maxsize=1024)(msgspec.structs.fields)
_type_info: Any = lru_cache(maxsize=1024)(msgspec.inspect.type_info)


def has_computed_defaults(kind: type) -> bool:
    """Return whether a field of `kind`, at any depth, has a default that may differ each time."""
    return bool(_computed_field_names(kind))


@lru_cache(maxsize=1024)
def _computed_field_names(kind: type) -> frozenset[str]:
    """Return the names of the fields of `kind`, at any depth, that have a computed default or can hold one."""
    return frozenset(
        field.name
        for field in _fields_within(_type_info(kind))
        if any(each.default_factory not in _CONSTANT for each in _fields_within(field))
    )


def refuse_unlogged_defaults(kind: type) -> None:
    """Raise InvalidArgument if a set's member or a dict's key in `kind` has a computed default. No leader logs it."""
    parts = [*_parts_within(_type_info(kind))]
    hashed = [each.key_type for each in parts if isinstance(each, msgspec.inspect.DictType)]
    hashed += [each for each in parts if isinstance(each, msgspec.inspect.SetType | msgspec.inspect.FrozenSetType)]
    names = {each.name for part in hashed for each in _fields_within(part) if each.default_factory not in _CONSTANT}
    if names:
        raise InvalidArgument(
            f"{kind.__name__} has a default_factory within a set or a dict's key ({', '.join(sorted(names))}), which "
            "each replica would run by itself: give that field a constant default, or none"
        )


def _fields_within(info: msgspec.inspect.Type | msgspec.inspect.Field) -> Iterator[msgspec.inspect.Field]:
    """Yield all fields within a type, or a field and all those within it."""
    return (part for part in _parts_within(info) if isinstance(part, msgspec.inspect.Field))


def _parts_within(info: msgspec.inspect.Type | msgspec.inspect.Field) -> Iterator[msgspec.Struct]:
    """Yield a type or field, and all types and fields within it."""
    pending: list[Any] = [info]
    seen = set()
    while pending:
        part = pending.pop()
        if isinstance(part, tuple):
            pending += part
        elif isinstance(part, msgspec.Struct) and id(part) not in seen:
            yield part
            seen.add(id(part))
            pending += msgspec.structs.astuple(part)


def with_computed_defaults(sent: msgspec.Raw, value: Any) -> Any:
    """Return an encodable form of `sent` with the computed defaults of `value`, which was decoded from it.

    What was sent stays as it is, because `__post_init__` may have changed it in `value`, and will run again.
    """
    kind: Any = type(value)
    names = None if _has_post_init(kind) else _computed_field_names(kind)
    return _complete(sent, value, names) if names is None or names else sent


def default_to_log(field: Any, record: Any, has_post_init: bool) -> Any:
    """Return the value of a field that was omitted from a decoded `record`.

    A `__post_init__` of its command may have changed a factory's result, and will run again. The factory then makes
    another.
    """
    has_factory = field.default_factory not in (msgspec.NODEFAULT, dataclasses.MISSING)
    return field.default_factory() if has_factory and has_post_init else getattr(record, field.name)


@lru_cache(maxsize=1024)
def _has_post_init(kind: type) -> bool:
    """Return whether a class within `kind` has a `__post_init__`, which may convert a field to any other class."""
    classes = [getattr(part, "cls", None) for part in _parts_within(_type_info(kind))]
    return any(hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__") for cls in classes)


def _complete(sent: msgspec.Raw, value: Any, names: frozenset[str] | None) -> Any:
    """Do as `with_computed_defaults`, but search only the fields with these `names`; None stands for all."""
    fields: dict[str, Any] = {}
    if isinstance(value, msgspec.Struct):
        fields = {each.encode_name: each for each in _struct_fields(type(value))}
    elif dataclasses.is_dataclass(value):
        fields = {each.name: each for each in dataclasses.fields(value)}
    elif hasattr(value, "__attrs_attrs__"):
        fields = {each.name: each for each in _type_info(type(value)).fields}
    elif not isinstance(value, list | tuple | dict):
        return sent
    if is_encoded_as(value, bytes(sent)):  # nothing was omitted, and the loops below are many times slower
        return sent
    if isinstance(value, dict) and not fields:
        return _complete_dict(sent, value, names)
    try:
        parts = _decode_parts(sent)
    except msgspec.ValidationError:  # `__post_init__` has replaced a plain value
        return sent
    is_map = isinstance(parts, dict)
    items: Any = parts if is_map else dict(enumerate(parts))
    if fields:
        has_tag = isinstance(value, msgspec.Struct) and value.__struct_config__.tag is not None
        is_needed = False
        for key, field in reversed([*(fields.items() if is_map else enumerate(fields.values(), has_tag))]):
            is_needed = field.default_factory not in _CONSTANT or (is_needed and not is_map)  # an array has no gaps
            if key in items and (names is None or field.name in names):
                items[key] = _complete(items[key], getattr(value, field.name), names)
            elif key not in items and is_needed:
                items[key] = default_to_log(field, value, has_post_init=names is None)
    elif isinstance(value, list | tuple) and len(value) == len(items):
        items = {key: _complete(items[key], each, names) for key, each in zip(items, value, strict=True)}
    return items if is_map else [items[key] for key in sorted(items)]


def _complete_dict(sent: msgspec.Raw, value: dict[Any, Any], names: frozenset[str] | None) -> msgspec.Raw:
    """Do as `_complete` for a dict. Its keys stay encoded, because they may be objects."""
    is_map, parts = split_container(bytes(sent))
    positions = range(1, len(parts), 2) if is_map else range(len(parts))  # `__post_init__` may have indexed a list
    if not value or len(positions) != len(value):
        return sent
    for position, each in zip(positions, value.values(), strict=True):
        parts[position] = msgspec.Raw(msgspec.msgpack.encode(_complete(parts[position], each, names)))
    return msgspec.Raw(join_container(is_map, parts))
