"""Read what can be known of a record without its class: its fields, if it is stored as JSON."""

from datetime import date, datetime
from decimal import Decimal
from functools import reduce
from operator import or_
from typing import Any, Final
from uuid import UUID

import msgspec

from aegis_replication._client.collections.indexes.values import encode_value
from aegis_replication.cli.importing.index_search import Index
from aegis_replication.errors import UNDECODABLE, InvalidArgument

_DECODER: Final = msgspec.json.Decoder(float_hook=Decimal)
_CANONICAL: Final = msgspec.json.Encoder(decimal_format="number", order="sorted")
_TYPES: Final = {kind.__name__: kind for kind in (bool, int, float, Decimal, str, UUID, datetime, date)}


def is_same_record(one: bytes, other: bytes) -> bool:
    """Return whether two values are equal, or are JSON that differs only in spaces, escapes and the order of fields."""
    try:
        return one == other or _CANONICAL.encode(_DECODER.decode(one)) == _CANONICAL.encode(_DECODER.decode(other))
    except (*UNDECODABLE, ArithmeticError):
        return False


def is_scalar(value: bytes) -> bool:
    """Return whether `value` is JSON without fields, such as a counter, and so can't be an indexed record."""
    try:
        return not isinstance(msgspec.json.decode(value), dict | list)
    except UNDECODABLE:
        return False


def matching(index: Index, key: bytes, value: bytes, entries: list[bytes]) -> list[bytes] | None:
    """Return those of a record's `entries` that match its `value`, or None if that can't be told."""
    if not entries:
        return []
    try:
        record, start = msgspec.json.decode(value), index.base + b"e"
        for field in index.name.removeprefix("unique ").split(","):
            path, _, type_names = field.partition(":")
            kind = reduce(or_, [_TYPES[name] for name in type_names.split("|")], None)
            start += encode_value(msgspec.convert(reduce(_field, path.split("."), record), kind))
    except (*UNDECODABLE, ArithmeticError, KeyError, InvalidArgument):
        return None
    return [entry for entry in entries if entry in (start, start + b"\0" + key[len(index.prefix) :])]


def _field(record: Any, name: str) -> Any:
    """Return the field `name`, which may be stored in another style, such as camelCase. Raises KeyError."""
    if record is None:
        return None
    if not isinstance(record, dict):
        raise KeyError(name)
    return record[name] if name in record else {_letters(each): record[each] for each in record}[_letters(name)]


def _letters(name: str) -> str:
    """Return `name` in lower case and without separators."""
    return name.replace("_", "").replace("-", "").lower()
