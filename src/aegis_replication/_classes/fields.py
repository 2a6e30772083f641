"""Fields in encoded values that are unknown, because another version of the class wrote them.

Decoding ignores unknown fields, so they would be lost. A path names a field, such as `lines[*].note` or `point[2]`.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import cycle, repeat
from typing import Any, Final

import msgspec
from msgspec import Raw

from aegis_replication._classes.type_forms import TypeForm, record_forms_in

_PATHS_SHOWN_MAX: Final = 20
_ARRAY_32, _MAP_32 = b"\xdd", b"\xdf"  # msgpack's headers with a count of four bytes
_decode_array = msgspec.msgpack.Decoder(list[Raw]).decode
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


def shown_paths(paths: Iterable[str]) -> list[str]:
    """Return as much of `paths` as a refusal carries, in order."""
    return [path[:200] for path in sorted(paths)[:_PATHS_SHOWN_MAX]]


def format_field_paths(paths: Iterable[str]) -> str:
    """Return paths for a message, each in backticks."""
    return ", ".join(f"`{path}`" for path in shown_paths(paths))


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
    is_map, parts = split_container(data) if record_forms_in(form) else (False, [])
    if not parts:
        return data
    if (member := matching_form(form, is_map, parts)) is None:
        return data
    if member[0] != "fields":  # the keys and values of a dict alternate
        within = zip(cycle(member[1:]), parts, repeat(f"{path}[*]"))
        return join_container(is_map, [keep_fields(*each, keeps, checks_forbidden=checks_forbidden) for each in within])
    is_strict, forms = member[2], field_forms(member)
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
    return join_container(is_map, kept)


def matching_form(form: TypeForm, is_map: bool, parts: Sequence[bytes | Raw]) -> Any:
    """Return `form`, or the member of that union, which reads a map or an array with these parts; None if none does."""
    members: Sequence[Any] = form[1:] if form[0] == "union" else [form]
    return next((each for each in members if _form_matches(each, is_map, parts)), None)


def field_forms(record: Any) -> dict[Any, TypeForm]:
    """Return the form of each field in the form of a class, in order. A tag counts as the first field."""
    tag, tag_field, *fields = record[3:]
    return ({} if tag is None else {tag_field: "tag"}) | {name: each for name, each, _ in fields}


def _form_matches(form: Any, is_map: bool, parts: Sequence[bytes | Raw]) -> bool:
    """Return whether `form` is the type that reads a map or an array with these parts."""
    if form[0] != "fields":
        return form[0] in (("dict",) if is_map else ("list", "tuple"))
    is_array, _, tag, tag_field = form[1:5]
    if is_array == is_map or tag is None:
        return bool(is_array != is_map)
    pairs = zip(parts[::2], parts[1::2], strict=True)
    tags = [part for key, part in pairs if _decode(key) == tag_field] if is_map else parts
    return not tags or bool(_decode(tags[0]) == tag)


def split_container(data: bytes) -> tuple[bool, list[Raw]]:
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


def join_container(is_map: bool, parts: Sequence[bytes | Raw]) -> bytes:
    """Return the map or array that `split_container` would divide into `parts`."""
    header = _MAP_32 + (len(parts) // 2).to_bytes(4) if is_map else _ARRAY_32 + len(parts).to_bytes(4)
    return b"".join((header, *parts))
