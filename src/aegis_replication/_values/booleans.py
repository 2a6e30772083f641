"""Turns 1 and 0 into True and False where a type declares a bool. SQLite has only those numbers for them."""

from collections.abc import Callable, Set
from enum import Enum
from typing import Any, Final

from msgspec import inspect

from aegis_replication._base.typed_decoders import parts_in, parts_of

_NUMBERS: Final = inspect.IntType, inspect.FloatType, inspect.DecimalType


def boolean_converter(hint: Any) -> Callable[[Any], Any] | None:
    """Return a function that converts plain data of the type `hint`; None if that type has no bool.

    The function leaves the data unchanged, and returns a copy. Records in it are dicts or lists, as they are encoded.
    """
    parts = [each for each in parts_of(hint) if isinstance(each, inspect.Type)]
    holders = {id(each) for each in parts if any(map(_is_boolean, parts_in(each)))}

    def convert(data: Any, declared: Any) -> Any:
        """Return the data with booleans in those of its parts whose types hold one."""
        if id(declared) not in holders:
            return data
        if _is_boolean(declared):
            return bool(data) if type(data) is int and data in (0, 1) else data
        if isinstance(declared, inspect.Metadata):
            return convert(data, declared.type)
        if isinstance(declared, inspect.UnionType):
            if type(data) is not int or not any(map(_takes_integers, declared.types)):
                for member in declared.types:  # msgspec allows only one of them to fit the data
                    data = convert(data, member)
            return data
        if isinstance(data, dict):
            if hasattr(declared, "key_type"):
                return {convert(k, declared.key_type): convert(v, declared.value_type) for k, v in data.items()}
            types = _types_by_name(data, declared)
            return {name: convert(each, types.get(name)) for name, each in data.items()} if types else data
        if isinstance(data, list | tuple | Set) and (items := _types_by_position([*data], declared)):
            converted = [*map(convert, data, items), *[*data][len(items) :]]
            return converted if isinstance(data, list) else (*converted,)  # it may be a dict's key
        return data

    return (lambda data: convert(data, parts[0])) if holders else None


def _is_boolean(declared: object) -> bool:
    """Return whether a type is bool, or a Literal of nothing else."""
    is_literal = isinstance(declared, inspect.LiteralType) and {*map(type, declared.values)} == {bool}
    return is_literal or isinstance(declared, inspect.BoolType)


def _takes_integers(declared: Any) -> bool:
    """Return whether a member of a union reads an integer by itself."""
    if isinstance(declared, inspect.Metadata):
        return _takes_integers(declared.type)
    choices = declared.cls if isinstance(declared, inspect.EnumType) else getattr(declared, "values", ())
    values = (each.value if isinstance(each, Enum) else each for each in choices)
    return isinstance(declared, _NUMBERS) or any(type(each) is int for each in values)


def _types_by_name(data: dict[Any, Any], declared: Any) -> dict[str, inspect.Type]:
    """Return the types of a record's fields by their encoded names; nothing if the dict isn't such a record."""
    if isinstance(declared, inspect.NamedTupleType) or getattr(declared, "array_like", False):
        return {}
    if (tag := getattr(declared, "tag", None)) is not None and data.get(declared.tag_field, tag) != tag:
        return {}
    return {each.encode_name: each.type for each in getattr(declared, "fields", ())}


def _types_by_position(data: list[Any], declared: Any) -> list[inspect.Type | None]:
    """Return the types of an array's items; nothing if the array isn't of the declared type."""
    if isinstance(declared, inspect.CollectionType):
        return [declared.item_type] * len(data)
    if isinstance(declared, inspect.TupleType):
        return [*declared.item_types]
    if not (isinstance(declared, inspect.NamedTupleType) or getattr(declared, "array_like", False)):
        return []
    types = [each.type for each in declared.fields]
    if (tag := getattr(declared, "tag", None)) is None:
        return types
    return [None, *types] if data[:1] == [tag] else []
