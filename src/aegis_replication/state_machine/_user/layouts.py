"""The layout by which a user's class reads stored data: positions, enum values, and the defaults of added fields.

A *layout* has the form of InitialValues, so that one file holds both and earlier releases can read it. Its keys are
phrases such as "position of Shop.add.count". The parameters of a command count as fields.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final
from zlib import crc32

import msgspec
from msgspec import NODEFAULT, inspect

from aegis_replication._base.interruptions import raise_unless_repeated
from aegis_replication.state_machine._user.api import resolve_type_hints
from aegis_replication.state_machine._user.initial_values import InitialValues, user_machines
from aegis_replication.state_machine._user.type_forms import form_of
from aegis_replication.state_machine.base import Machine

_RECORD_TYPES: Final = (inspect.StructType, inspect.DataclassType, inspect.NamedTupleType, inspect.TypedDictType)
_encode = msgspec.msgpack.Encoder(order="deterministic").encode


def layout_of(machine: Machine, earlier: InitialValues) -> InitialValues:
    """Return the layout of the classes that `machine` runs. The `earlier` one tells which fields were added."""
    layout: InitialValues = {}
    for user in user_machines(machine):
        hints = resolve_type_hints(type(user.machine), user.kind)
        roots = {name: hints[name] for name in user.initial_parts} | {call.__name__: call for call in user.handlers}
        for name, hint in roots.items():
            layout.update(_entries(inspect.type_info(hint), f"{user.kind}.{name}", earlier))
    return layout


def _entries(info: inspect.Type, path: str, earlier: InitialValues) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yield the layout of the type at `path`, and of the types within it."""
    if isinstance(info, inspect.EnumType):
        for name, member in info.cls.__members__.items():
            yield f"value of {path}.{name}", (0, _digest(lambda: member.value))  # noqa: B023 - called at once
    elif isinstance(info, _RECORD_TYPES):
        is_array = isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False)
        count = len(info.fields)
        place = "position" if is_array else "name"  # a union may hold both kinds of record at one path
        has_grown = count > earlier.get(f"{place}s of {path}", (count, 0))[0]  # otherwise a new name is a renamed one
        yield f"{place}s of {path}", (count, 0)
        for number, field in enumerate(info.fields):
            position, default = (f"{kind} of {path}.{field.encode_name}" for kind in (place, "default"))
            yield position, (0, number if is_array else 0)
            if default in earlier or (has_grown and position not in earlier):
                yield default, _digest_default(field)
    for suffix, part in _parts(info):
        yield from _entries(part, path + suffix, earlier)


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


def _digest_default(field: inspect.Field) -> tuple[int, int]:
    """Return the digests of a field's type and default."""
    make = (lambda: field.default) if field.default_factory is NODEFAULT else field.default_factory
    return _digest(lambda: form_of(field.type)), _digest(make)


def _digest(make: Callable[[], Any]) -> int:
    """Return a digest of the result of `make`; 0 if it raises or can't be encoded, which must not prevent a start."""
    try:
        return crc32(_encode(make()))
    except Exception as error:
        raise_unless_repeated(error, lambda: _encode(make()))
        return 0
