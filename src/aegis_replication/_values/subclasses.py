"""Finds an instance of a subclass of a declared dataclass or struct, whose extra fields a decoder would drop."""

from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from functools import lru_cache
from typing import Any, Final

from msgspec import Struct, inspect

from aegis_replication._base.typed_decoders import parts_in, parts_of
from aegis_replication._values.annotations import field_types
from aegis_replication._values.field_errors import FieldError

_RECORDS: Final = inspect.DataclassType, inspect.StructType


def subclass_check(hint: Any, *, is_exact: bool = False) -> Callable[[Any], None] | None:
    """Return a function that raises FieldError if a value of the type `hint` would lose fields; None if none can.

    If the type `is_exact`, it is the value's own class, so only the fields can hold a subclass.
    """
    parts = [each for each in parts_of(hint) if isinstance(each, inspect.Type)]
    holders = {id(each) for each in parts if any(isinstance(part, _RECORDS) for part in parts_in(each))}
    if not holders:
        return None
    fields = {id(each): [f for f in getattr(each, "fields", ()) if id(f.type) in holders] for each in parts}
    if is_exact and not fields[id(parts[0])]:
        return None

    def check(value: Any, declared: Any = parts[0]) -> None:
        """Check a value, and those of its parts whose types hold a record."""
        given: type = type(value)
        if isinstance(declared, _RECORDS) and given is not declared.cls:
            _require_no_more_fields(given, getattr(declared.cls, "__origin__", declared.cls))
        item: Any = getattr(declared, "item_type", None)
        is_flat = isinstance(item, _RECORDS) and not fields[id(item)] and given in (list, tuple)
        if is_flat and {*map(type, value)} <= {item.cls}:  # many times faster for a batch
            return
        for step, part, kind in _parts(value, declared, fields[id(declared)]):
            if part is not None and id(kind) in holders:
                try:
                    check(part, kind)
                except FieldError as error:
                    raise error.within(step) from None

    return check


def _tag_of(cls: type) -> object:
    """Return the tag of a struct; None without one, or for another class."""
    return cls.__struct_config__.tag if issubclass(cls, Struct) else None


@lru_cache(maxsize=1024)
def _require_no_more_fields(given: type, declared: type) -> None:
    """Raise FieldError if `given` is a subclass of `declared` with more fields, and without a tag of its own."""
    if not issubclass(given, declared) or _tag_of(given) != _tag_of(declared):
        return
    if extra := {*(field_types(given) or ())} - {*(field_types(declared) or ())}:
        raise FieldError(min(extra), f"{declared.__name__} lacks this field of {given.__name__}: declare that class")


def _parts(value: Any, declared: Any, fields: list[inspect.Field]) -> Iterator[tuple[str | int, Any, Any]]:
    """Yield the place, value and type of each part. A dict's keys may be secret, so its items go by position."""
    if fields:
        for each in fields:
            part = value.get(each.encode_name) if isinstance(value, Mapping) else getattr(value, each.name, None)
            yield each.name, part, each.type
    elif isinstance(declared, inspect.UnionType):
        yield from (("", value, each) for each in declared.types)
    elif isinstance(declared, inspect.Metadata):
        yield "", value, declared.type
    elif isinstance(declared, inspect.DictType) and isinstance(value, Mapping):
        for place, (key, item) in enumerate(value.items()):
            yield from ((place, key, declared.key_type), (place, item, declared.value_type))
    elif isinstance(declared, inspect.TupleType) and isinstance(value, list | tuple):
        yield from zip(range(len(value)), value, declared.item_types)
    elif isinstance(declared, inspect.CollectionType) and isinstance(value, list | tuple | AbstractSet):
        yield from ((place, item, declared.item_type) for place, item in enumerate(value))
