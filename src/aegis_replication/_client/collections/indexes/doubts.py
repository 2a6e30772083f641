"""Which stored values another version of the program might read differently. A repair leaves those marked."""

from enum import Enum
from typing import Any

import msgspec

from aegis_replication._client.collections.indexes.layout import StoredIndex
from aegis_replication.errors import UNDECODABLE, InvalidValue
from aegis_replication.state_machine.commands import KeyValue


def may_be_record(index: StoredIndex, invalid: KeyValue) -> bool:
    """Return False if a value that the class can't read is other data under the collection's prefix.

    If such data stayed marked, enough of it would stop all lookups.
    """
    try:
        index.schema.short_key(invalid.key)
    except InvalidValue:
        if not index.schema.keys.may_have_unknown_member(invalid.key):
            return False
    if not index.schema.is_json:
        return True
    if isinstance(parsed := parsed_json(invalid.value), dict):
        return not parsed or not {*map(_plain, parsed)}.isdisjoint(map(_plain, index.fields[0].siblings))
    return isinstance(parsed, list)


def has_fallback(index: StoredIndex, stored: KeyValue) -> bool:
    """Return whether the class reads an indexed field as an enum member that isn't the stored value."""
    fields = [each for each in index.fields if each.has_enums]
    if not (fields and index.schema.is_json and index.entry_if_valid(stored)):
        return False
    record, parsed = index.schema.decode(stored.key, stored.value), parsed_json(stored.value)
    for field in fields:
        member, value = field.read(record), field.read(parsed)
        if (
            isinstance(member, Enum)
            and isinstance(value, str | int)
            and _plain(str(value)) != _plain(str(member.value))
        ):
            return True
    return False


def may_take_default(index: StoredIndex, data: bytes) -> bool:
    """Return False if a record is known to have each indexed field that has a default."""
    parsed = parsed_json(data) if index.schema.is_json else None
    return any(field.defaults and not field.is_in(parsed) for field in index.fields)


def may_need_other_entry(index: StoredIndex, stored: KeyValue | None) -> bool:
    """Return whether a class with other defaults may list a record under another entry than this class does."""
    if not (stored and index.defaults and may_take_default(index, stored.value)):
        return False
    entry = index.entry_if_valid(stored)  # which can show that a codec has stored the field
    return entry is None or index.may_hold_defaults((entry, entry + b"\0"))


def parsed_json(data: bytes) -> Any:
    """Return a JSON value as dicts and lists; None if it isn't JSON."""
    try:
        return msgspec.json.decode(data)
    except UNDECODABLE:
        return None


def _plain(name: str) -> str:
    """Return `name` without case and separators, in which a codec's spelling may differ."""
    return name.casefold().replace("_", "").replace("-", "")
