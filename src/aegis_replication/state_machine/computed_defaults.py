"""The defaults of an own machine's commands that a factory computes. The leader logs them, so that replicas agree."""

import dataclasses
from functools import lru_cache
from typing import Any, Final

import msgspec

_CONSTANT: Final = (msgspec.NODEFAULT, dataclasses.MISSING, list, dict, set, frozenset, tuple, bytearray)
_decode_parts = msgspec.msgpack.Decoder(list[msgspec.Raw] | dict[Any, msgspec.Raw]).decode
_struct_fields = lru_cache(maxsize=1024)(msgspec.structs.fields)
_type_info: Any = lru_cache(maxsize=1024)(msgspec.inspect.type_info)


@lru_cache(maxsize=1024)
def has_computed_defaults(kind: type) -> bool:
    """Return whether a field of `kind`, at any depth, has a default that may differ each time."""
    pending: list[Any] = [msgspec.inspect.type_info(kind)]
    seen = set()
    while pending:
        part = pending.pop()
        if isinstance(part, msgspec.inspect.Field) and part.default_factory not in _CONSTANT:
            return True
        if isinstance(part, tuple):
            pending += part
        elif isinstance(part, msgspec.Struct) and id(part) not in seen:
            seen.add(id(part))
            pending += msgspec.structs.astuple(part)
    return False


def with_computed_defaults(sent: msgspec.Raw, value: Any) -> Any:
    """Return an encodable form of `sent` with the computed defaults of `value`, which was decoded from it.

    What was sent stays as it is, because `__post_init__` may have changed it in `value`, and will run again.
    """
    fields: dict[str, Any] = {}
    if isinstance(value, msgspec.Struct):
        fields = {each.encode_name: each for each in _struct_fields(type(value))}
    elif dataclasses.is_dataclass(value):
        fields = {each.name: each for each in dataclasses.fields(value)}
    elif hasattr(value, "__attrs_attrs__"):
        fields = {each.name: each for each in _type_info(type(value)).fields}
    elif not isinstance(value, list | tuple | dict):
        return sent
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
            if key in items:
                items[key] = with_computed_defaults(items[key], getattr(value, field.name))
            elif is_needed:
                items[key] = getattr(value, field.name)
    elif isinstance(value, list | tuple | dict) and len(value) == len(items):
        values = value.values() if isinstance(value, dict) else value
        items = {key: with_computed_defaults(items[key], each) for key, each in zip(items, values, strict=True)}
    return items if is_map else [items[key] for key in sorted(items)]
