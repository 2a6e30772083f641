"""Fields in encoded values that are unknown or missing, because another version of the class wrote them.

Decoding ignores unknown fields, so they would be lost. A path names a field, such as `lines[*].note` or `point[2]`.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import cycle, repeat
from typing import Any, Final

import msgspec
from msgspec import NODEFAULT, Raw, inspect

from aegis_replication.state_machine._user.type_forms import TypeForm, form_of, record_forms_in

_PATHS_SHOWN_MAX: Final = 20
_ARRAY_32, _MAP_32 = b"\xdd", b"\xdf"  # msgpack's headers with a count of four bytes
_decode_array = msgspec.msgpack.Decoder(list[Raw]).decode
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


def unknown_fields(form: TypeForm, data: bytes | Raw, path: str) -> set[str]:
    """Return the paths of the fields in `data` that `form` lacks. `path` names `data` itself."""
    found: set[str] = set()

    def note(field: str, is_known: bool) -> bool:
        """Record the field if it is unknown."""
        if not is_known:
            found.add(field)
        return is_known

    keep_fields(form, data, path, note)
    return found


def format_field_paths(paths: Iterable[str]) -> str:
    """Return paths for a message, each in backticks."""
    return ", ".join(f"`{path[:200]}`" for path in sorted(paths)[:_PATHS_SHOWN_MAX])


def strip_unknown_fields(form: TypeForm, data: bytes | Raw) -> bytes:
    """Return `data` without the fields that `form` lacks."""
    return keep_fields(form, data, "", lambda _, is_known: is_known)


def strip_ignored_fields(form: TypeForm, data: bytes | Raw) -> bytes:
    """Return the same as `strip_unknown_fields`. Raises ValueError for a field whose class forbids unknown ones."""
    return keep_fields(form, data, "", lambda _, is_known: is_known, checks_forbidden=True)


def keep_fields(
    form: TypeForm, data: bytes | Raw, path: str, keeps: Callable[[str, bool], bool], *, checks_forbidden: bool = False
) -> bytes:
    """Return `data` with only those fields for which `keeps(path, whether form has the field)` is true."""
    data = bytes(data)
    is_map, parts = _split_container(data) if record_forms_in(form) else (False, [])
    if not parts:
        return data
    members: Sequence[Any] = form[1:] if form[0] == "union" else [form]
    member: Any = next((each for each in members if _form_matches(each, is_map, parts)), None)
    if member is None:
        return data
    if member[0] != "fields":  # the keys and values of a dict alternate
        within = zip(cycle(member[1:]), parts, repeat(f"{path}[*]"))
        return _join_container(
            is_map, [keep_fields(*each, keeps, checks_forbidden=checks_forbidden) for each in within]
        )
    is_strict, tag, tag_field, *fields = member[2:]
    forms = ({} if tag is None else {tag_field: "tag"}) | {name: each for name, each, _ in fields}
    if is_map:
        pairs = zip(parts[::2], map(_decode, parts[::2]), parts[1::2], strict=True)
        found = [([key], f"{path}.{name}", forms.get(name), part) for key, name, part in pairs]
    else:
        in_order = iter(forms.values())
        found = [([], f"{path}[{position}]", next(in_order, None), part) for position, part in enumerate(parts)]
    kept: list[bytes | Raw] = []
    for key, field, own, part in found:
        if own is None and is_strict and checks_forbidden:
            raise ValueError(f"the unknown field {field} is forbidden")
        if keeps(field, own is not None):
            kept += [*key, keep_fields(own or "", part, field, keeps, checks_forbidden=checks_forbidden)]
    return _join_container(is_map, kept)


def has_own_factory(field: inspect.Field) -> bool:
    """Return whether a field's default comes from a function that may give each replica another value."""
    return field.default_factory not in (NODEFAULT, list, dict, set, frozenset, tuple, bytearray)


def fill_in_factories(info: inspect.Type, data: bytes | Raw) -> bytes:
    """Return `data`, a valid value of the type `info`, with a value for each missing field that `has_own_factory`."""
    is_map, parts = _split_container(data := bytes(data))
    if not (is_map or parts or data == b"\x90"):  # no container, not even an empty array
        return data
    types: Iterable[inspect.Type]
    match info:
        case inspect.Metadata(type=inner):
            return fill_in_factories(inner, data)
        case inspect.UnionType(types=members):
            member = next((each for each in members if _form_matches(form_of(each), is_map, parts)), None)
            return data if member is None else fill_in_factories(member, data)
        case inspect.CollectionType() | inspect.DictType() if not record_forms_in(form_of(info)):
            return data
        case inspect.CollectionType(item_type=item):
            types = repeat(item)
        case inspect.TupleType():
            types = info.item_types
        case inspect.DictType():
            types = cycle((info.key_type, info.value_type))
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType() | inspect.TypedDictType():
            return _fill_in_record(info.fields, is_map, parts, has_tag=getattr(info, "tag", None) is not None)
        case _:
            return data
    return _join_container(is_map, list(map(fill_in_factories, types, parts)))


def _fill_in_record(fields: Sequence[inspect.Field], is_map: bool, parts: list[Raw], *, has_tag: bool) -> bytes:
    """Do what `fill_in_factories` does for the parts of one object with these fields."""
    names = map(_decode, parts[::2]) if is_map else [None] * has_tag + [field.encode_name for field in fields]
    values: dict[Any, bytes | Raw] = dict(zip(names, parts[1::2] if is_map else parts, strict=False))
    for position, field in enumerate(fields):
        if field.encode_name in values:
            values[field.encode_name] = fill_in_factories(field.type, values[field.encode_name])
        elif any(map(has_own_factory, [field] if is_map else fields[position:])):  # an array can't have gaps
            default = field.default if field.default_factory is NODEFAULT else field.default_factory()
            values[field.encode_name] = strip_unknown_fields(form_of(field.type), _encode(default))
    if is_map:
        return _join_container(True, [part for name, value in values.items() for part in (_encode(name), value)])
    return _join_container(False, list(values.values()))


def sort_map_items(data: bytes | Raw) -> bytes:
    """Return `data` with the items of each map sorted, so that equal dicts give equal bytes."""
    is_map, parts = _split_container(data := bytes(data))
    inner = list(map(sort_map_items, parts))
    if is_map:
        inner = [part for item in sorted(zip(inner[::2], inner[1::2], strict=True)) for part in item]
    return _join_container(is_map, inner) if parts else data


def mark_all_fields_required(call: Sequence[bytes | Raw]) -> bytes:
    """Return the call with these elements as a log holds it if no replica may ignore a field of its arguments.

    The mark is the longest form of the array's header, which decodes like the usual one. Calls without it may hold
    fields that are meant to be ignored: defaults in a rolling update, and whatever earlier releases have logged.
    """
    return _join_container(False, call)


def requires_all_fields(call: bytes | Raw) -> bool:
    """Return whether `mark_all_fields_required` wrote a call."""
    return memoryview(call)[0] == _ARRAY_32[0]


def _form_matches(form: Any, is_map: bool, parts: list[Raw]) -> bool:
    """Return whether `form` is the type that reads a map or an array with these parts."""
    if form[0] != "fields":
        return form[0] in (("dict",) if is_map else ("list", "tuple"))
    is_array, _, tag, tag_field = form[1:5]
    if is_array == is_map or tag is None:
        return bool(is_array != is_map)
    pairs = zip(parts[::2], parts[1::2], strict=True)
    tags = [part for key, part in pairs if _decode(key) == tag_field] if is_map else parts
    return not tags or bool(_decode(tags[0]) == tag)


def _split_container(data: bytes) -> tuple[bool, list[Raw]]:
    """Return whether `data` is a map, and its keys and values or its elements. Other values have no parts."""
    first = data[0]
    if 0x90 <= first <= 0x9F or first in (0xDC, 0xDD):
        return False, _decode_array(data)
    if not (0x80 <= first <= 0x8F or first in (0xDE, 0xDF)):
        return False, []
    # A map is read as an array, because its keys may be objects, which can't be decoded without their type.
    start = {0xDE: 3, 0xDF: 5}.get(first, 1)
    count = int.from_bytes(data[1:start]) if start > 1 else first & 0x0F
    return True, _decode_array(_ARRAY_32 + (2 * count).to_bytes(4) + data[start:])


def _join_container(is_map: bool, parts: Sequence[bytes | Raw]) -> bytes:
    """Return the map or array that `_split_container` would divide into `parts`."""
    header = _MAP_32 + (len(parts) // 2).to_bytes(4) if is_map else _ARRAY_32 + len(parts).to_bytes(4)
    return b"".join((header, *parts))
