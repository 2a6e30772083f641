"""The stored fields that a collection's type doesn't declare, such as those of a newer class.

They belong to the object that was read from them, and are stored again if that object is written to the same key. A
copy can't be told from a new object, which must not get another one's fields, so only identity counts. The program's
classes have no room for them, so a table holds them.
"""

import math
import weakref
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import GenericAlias, NoneType
from typing import Any, Final, NamedTuple, get_args, get_origin
from uuid import UUID

import msgspec

from aegis_replication._base.interruptions import raise_unless_own
from aegis_replication._client.collections.codecs import json_codec
from aegis_replication._client.collections.fields import declared_names, members_of
from aegis_replication._values.annotations import alternatives_of, field_types, is_typed_dict, parts_of, stored_places
from aegis_replication.errors import UNDECODABLE

_OUTLINE_DEPTH_MAX: Final = 12  # deeper records are searched
_SEARCH_DEPTH_MAX: Final = 100
_SCALARS: Final = (str, int, float, Decimal, date, datetime, time, timedelta, UUID, Enum)

HELD_RECORDS: Final = 10_000
HELD_BYTES: Final = 16 * 1024 * 1024
"""How many of the last records without weak references stay in the table at least, and their stored size."""

_Members = dict[Any, Any]  # the undecoded members of a JSON object by name, or of an array by position
_Visit = Callable[[Any, _Members], None]


class FieldSearch:
    """Finds the undeclared fields in the records of one type."""

    def __init__(self, kind: Any) -> None:
        typed_dicts = [each for each in parts_of(kind) if is_typed_dict(each)]
        self._has_typed_dicts = bool(typed_dicts)
        self._removed_keys = {name for each in typed_dicts for name in _removed_fields(each)}
        # These decoders fail if a record may have such a field. They are much faster than a search.
        classes = [each for each in alternatives_of(kind) if _is_record(each) and not is_typed_dict(each)]
        outlines = _Outlines()
        self._outlines = {get_origin(each) or each: outlines.decoder_of(each) for each in classes}
        self._outline = outlines.decoder_of(kind)
        self._codec: Any = json_codec(kind)

    def note(self, key: bytes, data: bytes, record: Any) -> None:
        """Remember the undeclared fields of `data`, from which `record` was read at `key`."""
        try:
            self._outlines.get(type(record), self._outline)(data)
        except UNDECODABLE:
            if not self._is_written_as(record, data):  # an outline also fails for any union
                self._search(key, data, record)

    def _is_written_as(self, record: Any, data: bytes) -> bool:
        """Return whether a write of `record` would store `data` anyway."""
        try:
            return bool(self._codec.dump(record, by_alias=False) == data)
        except Exception as error:  # a serializer may refuse a stored value
            raise_unless_own(error, lambda: self._codec.dump(record, by_alias=False))
            return False

    def _search(self, key: bytes, data: bytes, record: Any) -> None:
        """Do as `note`, by comparing each object within `record` with its members."""
        read = ReadRecord(key, data, {}, {})

        def collect(owner: Any, members: _Members) -> None:
            """Add the undeclared members of one object."""
            if isinstance(owner, dict) or (layout := _layout_of(type(owner))) is None:
                known: Container[Any] = owner.keys() | self._removed_keys if self._has_typed_dicts else members.keys()
            else:
                known = layout.known | {*(getattr(owner, "__pydantic_extra__", None) or ())}
            if undeclared := {name: text for name, text in members.items() if name not in known}:
                read.fields[id(owner)] = undeclared
                if owner is not record:
                    read.nested[id(owner)] = _reference_to(owner)

        _walk(record, data, collect)
        if read.fields:
            READ_RECORDS.add(record, read)


@lru_cache(maxsize=256)
def search_for(kind: Any) -> FieldSearch | None:
    """Return the FieldSearch of a type; None if its values hold no object with fields."""
    return FieldSearch(kind) if _has_objects(kind) else None


class ReadRecord(NamedTuple):
    """The undeclared fields of a record that the program has read."""

    key: bytes
    stored: bytes
    fields: dict[int, _Members]  # by the id of the record, or of an object within it
    nested: dict[int, Callable[[], Any]]  # a reference to each of the latter, whose id another object may get

    def added_to(self, record: Any, data: bytes, is_harmless: Callable[[bytes], bool]) -> bytes:
        """Return `data`, the JSON of `record`, with those of the fields whose addition `is_harmless`."""
        places = [(owner, name) for owner, fields in self.fields.items() for name in fields]
        if is_harmless(whole := self._with(record, data, {*places})):
            return whole
        chosen, best = set[tuple[int, Any]](), data
        for place in places:  # a validator may read a field's former name
            if is_harmless(extended := self._with(record, data, chosen | {place})):
                chosen, best = chosen | {place}, extended
        return best

    def lacks_member_of(self, data: bytes) -> bool:
        """Return whether the JSON object `data` has a member that the stored record lacks."""
        return bool(_members(data).keys() - _members(self.stored).keys())

    def _with(self, record: Any, data: bytes, chosen: set[tuple[int, Any]]) -> bytes:
        """Return `data` with the `chosen` fields, each given by the id of its object and by its name."""

        def add(owner: Any, members: _Members) -> None:
            """Add the fields of one object. An array has no gaps."""
            if owner is record or (id(owner) in self.nested and self.nested[id(owner)]() is owner):
                for name, text in self.fields.get(id(owner), {}).items():
                    if (id(owner), name) in chosen and (isinstance(name, str) or name == len(members)):
                        members.setdefault(name, text)

        return bytes(_walk(record, data, add))


class ReadRecords:
    """The records with undeclared fields that the program has read. Any thread may use it.

    A record stays for as long as the program has it. A struct, a dict or an object with slots has no weak references
    that would tell, so it stays until enough others have followed.

    Invariant: an id leaves the table before another object can get it.
    """

    def __init__(self) -> None:
        self.by_id: dict[int, tuple[object, ReadRecord]] = {}  # with a weak reference to the record, or the record
        self._newer: list[object] = []  # two generations of the records without weak references
        self._older: list[object] = []
        self._newer_bytes = 0

    def add(self, record: Any, read: ReadRecord) -> None:
        """Remember that `record` was `read`."""
        by_id, number = self.by_id, id(record)
        try:
            by_id[number] = weakref.ref(record, lambda _: by_id.pop(number, None)), read
        except TypeError:
            by_id[number] = record, read
            self._hold(record, len(read.stored))

    def _hold(self, record: object, size: int) -> None:
        """Add a record to the newer generation. If that is full, forget the older one."""
        self._newer.append(record)
        self._newer_bytes += size
        if len(self._newer) >= HELD_RECORDS or self._newer_bytes >= HELD_BYTES:
            forgotten, self._older, self._newer, self._newer_bytes = self._older, self._newer, [], 0
            for each in forgotten:
                self.by_id.pop(id(each), None)


def fields_of(record: Any) -> list[_Members]:
    """Return the undeclared fields with which a record was read, for each object that has any."""
    found = READ_RECORDS.by_id.get(id(record))
    return [] if found is None else [*found[1].fields.values()]


READ_RECORDS: Final = ReadRecords()
"""The table of the process. A program may create a collection, or a client, for each call."""


def _reference_to(nested: object) -> Callable[[], Any]:
    """Return a reference to an object within a record. It is weak if possible, because that may refer to its record."""
    try:
        return weakref.ref(nested)
    except TypeError:
        return lambda: nested


# --- pairing objects with their JSON ---


def _walk(value: Any, text: Any, visit: _Visit, depth: int = 0, *, is_by_position: bool = False) -> Any:
    """Call `visit` for each object within `value` with its members in `text`. Return `text` with the changes to those.

    A validator may have sorted a list, so an object that `is_by_position` paired with `text` must also agree with it.
    """
    is_container = isinstance(value, dict | list | deque) or type(value) is tuple
    layout = None if is_container else _layout_of(type(value))
    if depth > _SEARCH_DEPTH_MAX or (layout is None and not is_container):
        return text
    if getattr(type(value), "__pydantic_root_model__", False):
        return _walk(value.root, text, visit, depth + 1, is_by_position=is_by_position)
    members = _members(text)
    if layout is not None:
        parts = _parts_in(value, layout, members)
    elif isinstance(value, dict) and value.keys() <= members.keys():
        parts = value
    elif len(value) == len(members):
        parts, is_by_position = dict(zip(members, value.values() if isinstance(value, dict) else value)), True
    else:
        return text
    is_object = layout is not None or parts is value
    if is_object and is_by_position and not _agree(parts, members):
        return text
    for place, part in parts.items():
        members[place] = _walk(part, members[place], visit, depth + 1, is_by_position=not is_object)
    if is_object:
        visit(value, members)
    opening = bytes(text).lstrip()[:1]
    if opening not in (b"{", b"["):  # a serializer has made it a scalar
        return text
    return _raw(members if opening == b"{" else [*members.values()])


def _raw(plain: object) -> msgspec.Raw:
    """Return the JSON of dicts, lists and undecoded parts."""
    return msgspec.Raw(msgspec.json.encode(plain))


def _members(text: Any) -> _Members:
    """Return the members of a JSON object or array; none for other JSON."""
    with suppress(*UNDECODABLE, ValueError):
        if bytes(text).lstrip().startswith(b"["):
            return dict(enumerate(msgspec.json.decode(text, type=list[msgspec.Raw])))
        found = members_of(bytes(text)).items()  # of a record with a NaN, only the numbers are left undecoded
        return {name: each if type(each) is msgspec.Raw else _raw(each) for name, each in found}
    return {}


def _field_of(owner: Any, name: str) -> Any:
    """Return the value of a field, without the warning that pydantic gives for a deprecated one."""
    held = getattr(owner, "__dict__", {})
    return held[name] if name in held else getattr(owner, name, None)


def _agree(parts: Mapping[Any, Any], members: _Members) -> bool:
    """Return whether an object's scalars, and those of the objects in its fields, are those of `members`."""
    return not any(_differs(part, members[place]) for place, part in parts.items())


def _differs(value: Any, text: Any) -> bool:
    """Return whether `text` is the JSON of another value. A serializer's own form proves nothing."""
    if (value is None) != (bytes(text) == b"null"):
        return not isinstance(value, float) or math.isfinite(value)  # JSON may have null for an infinity or a NaN
    if isinstance(value, _SCALARS):
        with suppress(*UNDECODABLE, TypeError, ValueError):
            return bool(msgspec.json.decode(text, type=type(value), strict=type(value) is not int) != value)
    elif (layout := _layout_of(type(value))) is not None:
        members = _members(text)
        return not _agree(_parts_in(value, layout, members), members)
    return False


def _parts_in(owner: Any, layout: _Layout, members: _Members) -> dict[Any, Any]:
    """Return the values of those fields of an object that `members` has, by their places."""
    places = {name: next((each for each in names if each in members), None) for name, names in layout.places}
    return {place: _field_of(owner, name) for name, place in places.items() if place is not None}


class _Layout(NamedTuple):
    """The names or positions under which the JSON of a class has its fields."""

    places: tuple[tuple[str, tuple[str | int, ...]], ...]  # each field, with its possible names or its position
    known: frozenset[str | int]  # all names or positions that aren't undeclared
    is_array: bool


def _find_layout(cls: Any) -> _Layout | None:
    """Return the layout of a class; None for one that can't have fields."""
    if (hints := field_types(cls)) is None:
        return None
    places = tuple((name, stored_places(cls, name)) for name in hints)
    if positions := [each for _, found in places for each in found if isinstance(each, int)]:
        return _Layout(places, frozenset(range(max(positions) + 1)), is_array=True)
    tag = getattr(getattr(cls, "__struct_config__", None), "tag_field", None)
    known = {*declared_names(cls), *_removed_fields(cls), *([tag] if tag else [])}
    return _Layout(places, frozenset(known), is_array=False)


_layout_of: Callable[[type], _Layout | None] = lru_cache(maxsize=1024)(_find_layout)


def _removed_fields(hint: Any) -> set[str]:
    """Return the names in a class's `__removed_fields__`. One name may stand alone, as in `__slots__`."""
    names = getattr(get_origin(hint) or hint, "__removed_fields__", ())
    return {names} if isinstance(names, str) else set(names)


# --- outlines ---


def _has_objects(hint: Any) -> bool:
    """Return whether the values of a type can hold an object with fields."""
    return any(map(_is_record, parts_of(hint, in_fields=False)))


def _is_record(hint: Any) -> bool:
    """Return whether a type is a class with fields, or with none yet."""
    return field_types(hint) is not None


class _Outlines:
    """Builds outlines: types that take no JSON with a field that their original doesn't declare.

    If in doubt, as for a union, an outline takes only null. That of a recursive class ends at a fixed depth.
    """

    def __init__(self) -> None:
        self._built: dict[object, Any] = {}

    def decoder_of(self, hint: Any) -> Callable[[bytes], object]:
        """Return a function that decodes JSON as the outline of `hint`."""
        return msgspec.json.Decoder(self._of(hint, 0)).decode

    def _of(self, hint: Any, depth: int) -> Any:
        """Return the outline of any type."""
        if not _has_objects(hint):
            return msgspec.Raw
        members = [each for each in alternatives_of(hint) if each not in (NoneType, msgspec.UnsetType)]
        if len(members) != 1 or depth > _OUTLINE_DEPTH_MAX:
            return None
        origin = get_origin(member := members[0]) or member
        if (layout := _layout_of(origin) if isinstance(origin, type) else None) is not None:
            if (key := (origin, repr(member), depth)) not in self._built:  # type arguments may be unhashable
                self._built[key] = self._of_class(member, layout, depth)
            return self._built[key]
        items = [each for each in get_args(member) if each is not ...]
        if isinstance(origin, type) and issubclass(origin, Mapping) and items:
            return GenericAlias(dict, (str, self._of(items[-1], depth + 1))) | None
        if isinstance(origin, type) and issubclass(origin, Sequence) and len(items) == 1:
            return GenericAlias(list, (self._of(items[0], depth + 1),)) | None
        return None

    def _of_class(self, hint: Any, layout: _Layout, depth: int) -> Any:
        """Return the outline of a class with fields."""
        hints = field_types(hint) or {}
        if getattr(hint, "__pydantic_root_model__", False):
            return self._of(hints["root"], depth + 1)
        inner = {place: self._of(hints[name], depth + 1) for name, places in layout.places for place in places}
        places = {f"field{at}": place for at, place in enumerate(sorted(layout.known))}
        fields = [(name, inner.get(place, msgspec.Raw), None) for name, place in places.items()]
        names = {name: str(place) for name, place in places.items()}
        with suppress(ValueError):  # msgspec refuses a name that JSON must escape
            outline = msgspec.defstruct(
                "Outline", fields, rename=names, array_like=layout.is_array, forbid_unknown_fields=True
            )
            return outline | None
        return None
