"""Tests that the keys and cursors of collections keep their encoding."""

import json
from datetime import UTC, date, datetime
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from aegis_replication._client.collections.keys import KeyCodec
from aegis_replication._client.collections.pages import decode_cursor, encode_cursor
from tests.support import variants


class Color(Enum):
    RED = "red"


class Size(Enum):
    LARGE = 300


NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)
KEYS: dict[str, tuple[Any, Any]] = {
    "str": (str, "Zürich"),
    "int": (int, -300),
    "UUID": (UUID, UUID(int=7)),
    "datetime": (datetime, NOON),
    "tuple": (tuple[str, int, UUID, datetime], ("a\0b", 300, UUID(int=7), NOON)),
    "date": (date, date(987, 3, 1)),
    "enum of str": (Color, Color.RED),
    "enum of int": (Size, Size.LARGE),
    "tuple with a date and enums": (tuple[Color, date, Size], (Color.RED, NOON.date(), Size.LARGE)),
}
GOLDEN = {
    name: golden
    for file in ("collection-keys-1.json", "collection-keys-2.json")
    for name, golden in json.loads(Path(__file__).with_name(file).read_text()).items()
}


@variants.quick("tuple with a date and enums")
@pytest.mark.parametrize("name", KEYS)
def test_keys_and_cursors_match_the_golden_file(name: str) -> None:
    golden = GOLDEN[name]
    (kind, key), stored = KEYS[name], bytes.fromhex(golden["key"])
    codec: KeyCodec[Any] = KeyCodec(b"c/", kind)
    span = codec.span(None, None, None)

    assert (codec.encode(key), codec.decode(stored)) == (stored, key)
    for reverse, cursor in zip((False, True), golden["cursors"], strict=True):
        assert (encode_cursor(span, reverse, stored), decode_cursor(span, reverse, cursor)) == (cursor, stored)
