"""What the stored numbers of a user's class stand for: the values of enum members, and the positions of fields.

Data holds no names for these, so a class that changes them would misread it. Each table records them instead.
"""

from collections.abc import Iterator
from typing import Any, Final

from msgspec import inspect

from aegis_replication.state_machine._instances.messages import Meanings

_RECORD_TYPES: Final = (inspect.StructType, inspect.DataclassType, inspect.NamedTupleType, inspect.TypedDictType)


def meanings_of(hint: Any, path: str) -> Meanings:
    """Return the meanings of the attribute at `path`, such as "Shop.orders", which has the annotation `hint`."""
    return dict(_meanings(inspect.type_info(hint), path))


def _meanings(info: inspect.Type, path: str) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the meanings of the type at `path`, and of the types within it."""
    if isinstance(info, inspect.EnumType):
        yield path, {name: repr(member.value) for name, member in info.cls.__members__.items()}
    elif isinstance(info, inspect.NamedTupleType) or (isinstance(info, inspect.StructType) and info.array_like):
        yield f"the positions of {path}", {field.encode_name: str(number) for number, field in enumerate(info.fields)}
    for suffix, part in _parts(info):
        yield from _meanings(part, path + suffix)


def _parts(info: inspect.Type) -> list[tuple[str, inspect.Type]]:
    """Return the types directly within a type, each after what it adds to a path."""
    match info:
        case inspect.Metadata():
            return [("", info.type)]
        case inspect.UnionType():
            return [("" if (tag := getattr(each, "tag", None)) is None else f"({tag})", each) for each in info.types]
        case inspect.TupleType():
            return [(f"[{number}]", each) for number, each in enumerate(info.item_types)]
        case inspect.CollectionType():
            return [("[*]", info.item_type)]
        case inspect.DictType():
            return [("[key]", info.key_type), ("[*]", info.value_type)]
    return [(f".{field.encode_name}", field.type) for field in info.fields] if isinstance(info, _RECORD_TYPES) else []
