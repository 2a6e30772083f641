"""The notation for the typed keys of collections on the command line, as in `stock/('York', 9)`."""

import os
import re
from ast import literal_eval
from contextlib import suppress
from datetime import datetime
from itertools import takewhile
from typing import Any
from uuid import UUID

from aegis_replication.cli.output import shown, text_or_base64
from aegis_replication.errors import CorruptKey, InvalidArgument
from aegis_replication.partition.encoding import decode, encode, encode_all

_PART = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|[\w:.+-]+""")
_KEY = re.compile(rf"(.*?)\(((?:(?:{_PART.pattern}), *)*)({_PART.pattern})?\)")


def shown_key(key: bytes, characters_max: int = 80) -> str:
    """Return a key as `shown` does, but the typed key of a collection as its values."""
    text = key.decode(errors="surrogateescape")
    if text.isprintable():
        return shown(key, characters_max)
    plain = len([*takewhile(str.isprintable, text)])
    # The tags of UUIDs and datetimes are printable, and so may be some of the at most 16 bytes after them.
    for length in range(plain, max(plain - 17, -1), -1):
        with suppress(CorruptKey):
            value = decode(key[len(text[:length].encode()) :])
            parts = ", ".join(map(_format_part, value if isinstance(value, tuple) else (value,)))
            comma = "," if isinstance(value, tuple) and len(value) == 1 else ""
            return shown(f"{text[:length]}({parts}{comma})".encode(), max(characters_max, 160))
    return shown(key, characters_max)


def key_value_row(key: bytes, value: bytes | None, version: int, output: str) -> dict[str, Any]:
    """Return a key, its value unless that is None, and its version, as they are printed in the format `output`."""
    if output == "table":
        return {"key": shown_key(key), "version": version, "value": shown(value or b"")}
    values = {} if value is None else text_or_base64("value", value)
    return {**text_or_base64("key", key), **values, "version": version}


def parse_key(text: str, is_typed: bool, *, is_bound: bool = False) -> bytes:
    """Return the stored key for an argument. With `is_bound`, a tuple stands for the first key that begins with it."""
    if not is_typed or "(" not in text:
        return os.fsencode(text)
    with suppress(ValueError, SyntaxError, OverflowError):
        if (found := _KEY.fullmatch(text)) and (parts := tuple(map(_parse_part, _PART.findall(text, found.start(2))))):
            encoded = (encode_all if is_bound else encode)(parts) if found[2] else encode(parts[0])
            return os.fsencode(found[1]) + encoded
    raise InvalidArgument(f"--typed: can't read {text!r}: write it as `aegis kv list` does, such as stock/('York', 9)")


def _format_part(part: object) -> str:
    return part.isoformat() if isinstance(part, datetime) else str(part) if isinstance(part, UUID) else repr(part)


def _parse_part(text: str) -> Any:
    if text[0] in "'\"":
        return literal_eval(text)
    return datetime.fromisoformat(text) if ":" in text else UUID(text) if "-" in text[1:] else int(text)
