"""The data set of the durability check: one record for each named Unicode character."""

import sys
import unicodedata
from collections.abc import Iterator

import msgspec

Record = tuple[bytes, bytes]


def unicode_records() -> Iterator[Record]:
    """Yield a key such as `U+1F600` and a JSON value for each named code point, in order.

    The number of records depends on Python's Unicode version: 138,552 with 14.0.
    """
    encode = msgspec.json.Encoder().encode
    name_of, category_of = unicodedata.name, unicodedata.category
    for code_point in range(sys.maxunicode + 1):
        character = chr(code_point)
        name = name_of(character, None)
        if name is None:
            continue
        value = {
            "name": name,
            "category": category_of(character),
            "numeric": unicodedata.numeric(character, None),
            "decomposition": unicodedata.decomposition(character),
        }
        yield b"U+%04X" % code_point, encode(value)
