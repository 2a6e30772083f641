"""Read what can be known of a record without its class: its fields, if it is stored as JSON."""

from decimal import Decimal
from typing import Final

import msgspec

from aegis_replication._client.collections.indexes.values import encode_value
from aegis_replication.cli.importing.index_search import Index
from aegis_replication.errors import UNDECODABLE, InvalidArgument

_DECODER: Final = msgspec.json.Decoder(float_hook=Decimal)
_CANONICAL: Final = msgspec.json.Encoder(decimal_format="number", order="sorted")


def is_same_record(one: bytes, other: bytes) -> bool:
    """Return whether two values are equal, or are JSON that differs only in spaces, escapes and the order of fields."""
    try:
        return one == other or _CANONICAL.encode(_DECODER.decode(one)) == _CANONICAL.encode(_DECODER.decode(other))
    except (*UNDECODABLE, ArithmeticError):
        return False


def without_stale(index: Index, entries: list[bytes], value: bytes) -> list[bytes]:
    """Return the one of a record's `entries` that matches its `value`, or all of them if that can't be told."""
    if len(entries) < 2:
        return entries
    try:
        record, start = _DECODER.decode(value), index.base + b"e"
        for field in index.name.removeprefix("unique ").split(","):
            found = record
            for step in field.partition(":")[0].split("."):
                found = found and found[step]
            start += encode_value(found)
    except (*UNDECODABLE, ArithmeticError, KeyError, InvalidArgument):
        return entries
    return [entry for entry in entries if entry.startswith(start)] or entries
