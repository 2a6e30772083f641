"""The meanings that stored data lacks: the names behind enum numbers and positions, omitted defaults, and array types.

A class that changes one of these would misread the data. So a table records each meaning with the first value that
relies on it. It records the names of fields too, so that a node can say which of them its class lacks.
"""

from collections.abc import Iterator
from enum import Flag
from typing import Any, Final, TypeAlias, TypeGuard, get_origin

from msgspec import NODEFAULT, UNSET, inspect, msgpack, to_builtins

from aegis_replication._classes.shapes import is_dict_only_as_container
from aegis_replication._classes.type_forms import removed_fields
from aegis_replication._keys.instances.encoded import Value, as_bytes
from aegis_replication._keys.instances.messages import FIELDS_SUFFIX, UNIONS_SUFFIX, Change, EditItems, Meanings
from aegis_replication.errors import UNDECODABLE

_RECORD_TYPES: Final = (inspect.StructType, inspect.DataclassType, inspect.NamedTupleType, inspect.TypedDictType)

_Values: TypeAlias = list[Any] | None
"""The stored values at one path, decoded without a type. None stands for all values that the type admits."""


class AttributeMeanings:
    """The meanings of the attribute at `path`, such as "Shop.orders", which has the annotation `hint`."""

    def __init__(self, hint: Any, path: str) -> None:
        self._info, self._path, self._is_dict = inspect.type_info(hint), path, is_dict_only_as_container(hint)
        self.possible = self._of(None)
        self.readings = dict(_readings(self._info, path)) | self.possible

    def unrecorded(self, recorded: Meanings, value: Value, change: Change) -> Meanings:
        """Return the meanings on which `change`, which has led to `value`, relies, and which `recorded` lacks."""
        if not _without(self.possible, recorded):
            return {}
        if isinstance(change, EditItems) and not isinstance(value, bytes):
            value = {key: value[key] for key, _ in change.written}
        try:
            values = [msgpack.decode(as_bytes(value))]
        except UNDECODABLE:  # a key is an object, which can't be decoded without its type
            return _without(self.possible, recorded)
        return _without(self._of(values), recorded)

    def _of(self, values: _Values) -> Meanings:
        """Return the meanings on which `values` of the attribute rely."""
        meanings: Meanings = {}
        for path, names in _meanings(self._info, self._path, values):  # in a union, a list and a dict share a path
            meanings[path] = meanings.get(path, {}) | names
        if self._is_dict:  # such an attribute is read from an array of pairs
            meanings[f"{self._path} (container)"] = {"type": "dict"}
        return meanings


def _without(meanings: Meanings, recorded: Meanings) -> Meanings:
    """Return the paths of `meanings` that have something that `recorded` lacks."""
    return {path: each for path, each in meanings.items() if not each.keys() <= recorded.get(path, {}).keys()}


def _meanings(info: inspect.Type, path: str, values: _Values) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the meanings on which the `values` at `path` rely, and those within them. A union may yield too many."""
    if values is not None and not (values := [each for each in values if each is not None]):
        return
    path += _tag_of(info)
    if isinstance(info, inspect.EnumType):
        if members := _numbered_members(info.cls, values):
            yield path, members
    elif _is_array(info):
        yield f"{path} (positions)", {field.encode_name: str(number) for number, field in enumerate(info.fields)}
    elif isinstance(info, _RECORD_TYPES):
        removed = sorted(removed_fields(info.cls)) if values is None else ()
        yield path + FIELDS_SUFFIX, dict.fromkeys([*(field.encode_name for field in info.fields), *removed], "")
    elif isinstance(info, inspect.CollectionType):
        yield (
            f"{path} (container)",
            {"type": "set" if isinstance(info, inspect.SetType | inspect.FrozenSetType) else "list"},
        )
    if isinstance(info, inspect.StructType) and (get_origin(info.cls) or info.cls).__struct_config__.omit_defaults:
        yield f"{path} (defaults)", _defaults_of(info.fields)
    for suffix, part, parts in _parts(info, values or []):
        yield from _meanings(part, path + suffix, None if values is None else parts)


def _readings(info: inspect.Type, path: str) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield what the records at and within `path` say of an earlier version's data, such as the defaults it omitted."""
    path += _tag_of(info)
    if isinstance(info, _RECORD_TYPES):
        yield f"{path} (defaults)", _defaults_of(info.fields)
        if getattr(get_origin(info.cls) or info.cls, "__only_in_unions__", False):
            yield path + UNIONS_SUFFIX, {}
    for suffix, part, _ in _parts(info, []):
        yield from _readings(part, path + suffix)


def _defaults_of(fields: tuple[inspect.Field, ...]) -> dict[str, str]:
    """Return the defaults of those of a record's fields that have one."""
    return {each.encode_name: _default_of(each) for each in fields if not each.required}


def _numbered_members(cls: Any, values: _Values) -> dict[str, str]:
    """Return the numbers of the members of an enum that occur in `values`. Text says itself what it means."""
    numbers = {name: each.value for name, each in cls.__members__.items() if isinstance(each.value, int)}
    stored = {*numbers.values()} if values is None else {each for each in values if type(each) is int}
    if issubclass(cls, Flag):
        named_bits = sum({number for number in numbers.values() if number.bit_count() == 1})
        # A mask whose bits all have names may grow.
        own = [number for number in numbers.values() if number.bit_count() == 1 or number & ~named_bits]
        stored = {number for number in own for each in stored if number & each}
    return {name: repr(number) for name, number in numbers.items() if number in stored}


def _is_array(info: Any) -> TypeGuard[inspect.NamedTupleType | inspect.StructType]:
    """Return whether a type's fields are stored by position."""
    return isinstance(info, inspect.NamedTupleType) or (isinstance(info, inspect.StructType) and info.array_like)


def _default_of(field: inspect.Field) -> str:
    """Return the default of a field as text that is equal in every process, and is no number."""
    if field.default_factory not in (NODEFAULT, list, set, dict):
        return "the result of a factory"
    if field.default_factory is NODEFAULT and (field.default is NODEFAULT or field.default is UNSET):
        return "UNSET"
    default = field.default if field.default_factory is NODEFAULT else field.default_factory()
    try:
        return f"`{to_builtins(default, enc_hook=repr, order='deterministic')!r}`"
    except TypeError, ValueError:  # such as a set whose members have no order
        return "a value without a fixed text"


def _parts(info: inspect.Type, values: list[Any]) -> list[tuple[str, inspect.Type, list[Any]]]:
    """Return the types directly within a type: what each adds to a path, the type, and its parts of `values`."""
    match info:
        case inspect.Metadata():
            return [("", info.type, values)]
        case inspect.UnionType():
            return [("", each, _tagged(each, values)) for each in info.types]
        case inspect.TupleType():
            return [(f"[{number}]", each, _at(values, number)) for number, each in enumerate(info.item_types)]
        case inspect.CollectionType():
            return [("[*]", info.item_type, [item for each in _arrays(values) for item in each])]
        case inspect.DictType():
            pairs = [pair for each in values if type(each) is dict for pair in each.items()]
            pairs += [pair for each in _arrays(values) for pair in each]
            return [("[key]", info.key_type, _at(pairs, 0)), ("[*]", info.value_type, _at(pairs, 1))]
    if _is_array(info):
        first = int(getattr(info, "tag", None) is not None)
        return [(f".{each.encode_name}", each.type, _at(values, at)) for at, each in enumerate(info.fields, first)]
    fields, maps = getattr(info, "fields", ()), [each for each in values if type(each) is dict]
    return [(f".{field.encode_name}", field.type, [each.get(field.encode_name) for each in maps]) for field in fields]


def _tag_of(info: inspect.Type) -> str:
    """Return what a struct's tag adds to a path. It does so outside a union too, which the struct may join later."""
    return "" if (tag := getattr(info, "tag", None)) is None else f"({tag})"


def _tagged(info: inspect.Type, values: list[Any]) -> list[Any]:
    """Return the values of a union that have the tag of its alternative `info`; all, if that has none."""
    if not isinstance(info, inspect.StructType) or info.tag is None:
        return values
    if info.array_like:
        return [each for each in _arrays(values) if each and each[0] == info.tag]
    return [each for each in values if type(each) is dict and each.get(info.tag_field) == info.tag]


def _arrays(values: list[Any]) -> list[Any]:
    """Return the arrays among `values`. In a key, they are decoded as tuples."""
    return [each for each in values if type(each) is list or type(each) is tuple]


def _at(values: list[Any], position: int) -> list[Any]:
    """Return the items at `position` of the arrays among `values`."""
    return [each[position] for each in _arrays(values) if position < len(each)]
