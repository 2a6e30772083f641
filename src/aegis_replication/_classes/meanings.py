"""The meanings that stored data lacks: the names behind enum values and positions, omitted defaults, and array types.

A class that changes one of these would misread the data, so each table records them.
"""

from collections.abc import Iterator
from typing import Any, Final, get_origin

from msgspec import NODEFAULT, UNSET, inspect, to_builtins

from aegis_replication._classes.shapes import is_dict_only_as_container
from aegis_replication._keys.instances.messages import Meanings

_RECORD_TYPES: Final = (inspect.StructType, inspect.DataclassType, inspect.NamedTupleType, inspect.TypedDictType)


def meanings_of(hint: Any, path: str) -> Meanings:
    """Return the meanings of the attribute at `path`, such as "Shop.orders", which has the annotation `hint`."""
    meanings = dict(_meanings(inspect.type_info(hint), path))
    if is_dict_only_as_container(hint):  # such an attribute is read from an array of pairs
        meanings[f"{path} (container)"] = {"type": "dict"}
    return meanings


def _meanings(info: inspect.Type, path: str) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the meanings of the type at `path`, and of the types within it."""
    if isinstance(info, inspect.EnumType):
        yield path, {name: repr(member.value) for name, member in info.cls.__members__.items()}
    elif isinstance(info, inspect.NamedTupleType) or (isinstance(info, inspect.StructType) and info.array_like):
        yield f"{path} (positions)", {field.encode_name: str(number) for number, field in enumerate(info.fields)}
    elif isinstance(info, inspect.CollectionType):
        yield (
            f"{path} (container)",
            {"type": "set" if isinstance(info, inspect.SetType | inspect.FrozenSetType) else "list"},
        )
    if isinstance(info, inspect.StructType) and (get_origin(info.cls) or info.cls).__struct_config__.omit_defaults:
        yield f"{path} (defaults)", {each.encode_name: _default_of(each) for each in info.fields if not each.required}
    for suffix, part in _parts(info):
        yield from _meanings(part, path + suffix)


def _default_of(field: inspect.Field) -> str:
    """Return the default of a field as text that is equal in every process, and is no number."""
    if field.default_factory not in (NODEFAULT, list, set, dict):
        return "the result of a factory"
    if field.default_factory is NODEFAULT and (field.default is NODEFAULT or field.default is UNSET):
        return "UNSET"
    default = field.default if field.default_factory is NODEFAULT else field.default_factory()
    return f"`{to_builtins(default, enc_hook=repr, order='deterministic')!r}`"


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
