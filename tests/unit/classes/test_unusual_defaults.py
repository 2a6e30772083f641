"""Default factories whose results the annotations don't describe."""

from collections import defaultdict
from typing import Any

import msgspec
from msgspec.msgpack import decode, encode

from aegis_replication._classes.computed_defaults import with_computed_defaults
from aegis_replication._classes.shapes import StateCodec


def test_object_that_was_stored_without_its_defaultdict_is_loaded():
    class Shelf(msgspec.Struct, omit_defaults=True):
        books: dict[str, list[int]] = msgspec.field(default_factory=lambda: defaultdict(list))

        def __post_init__(self):
            pass

    assert StateCodec(Shelf, {}).decode_for_state(encode({})) == Shelf()


def test_default_of_an_object_that_post_init_converts_is_logged():
    class Row(msgspec.Struct):
        id: int = msgspec.field(default_factory=lambda: 7)

    class Add(msgspec.Struct):
        row: Any

        def __post_init__(self):
            self.row = msgspec.convert(self.row, Row)

    sent = encode({"row": {}})

    assert decode(encode(with_computed_defaults(msgspec.Raw(sent), decode(sent, type=Add)))) == {"row": {"id": 7}}
