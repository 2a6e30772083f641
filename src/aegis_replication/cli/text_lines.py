"""Read a file's lines with their numbers, and name the line that isn't text."""

import io
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from aegis_replication.errors import AegisError

LINE_LENGTH_MAX: Final = 32 * 1024 * 1024
_NOT_TEXT: Final = re.compile("[\\udc80-\\udcff]")  # what "surrogateescape" makes of the bytes that it can't decode
_CURE: Final = (
    "unpack an archive, save a spreadsheet as CSV in UTF-8, or give the encoding, such as --encoding cp1252 or "
    "--encoding utf-16 (without a byte order mark: utf-16le or utf-16be); "
    "put binary data in key_base64 and value_base64"
)


class BadLine(AegisError):
    """A line of the file isn't a key and a value."""


class TextLine(NamedTuple):
    """One line of a text file, with its line ending."""

    number: int  # from 1
    text: str
    read_bytes: int  # so much of the file had been read by then


class _Counted(io.RawIOBase):
    """A stream of what `source.read1` returns, which counts its bytes."""

    def __init__(self, source: Any) -> None:
        self._source, self.read_bytes = source, 0

    def readable(self) -> bool:
        return True

    def read(self, size: int = -1) -> bytes:
        self.read_bytes += len(data := self._source.read1(size))
        return bytes(data)


def text_lines(source: Any, name: str, encoding: str) -> Iterator[TextLine]:
    """Yield the lines of a binary file. Raises BadLine at one that is too long, or isn't text in `encoding`."""
    counted, number = _Counted(source), 0
    try:
        text = io.TextIOWrapper(counted, encoding, "surrogateescape", newline="")  # type: ignore[type-var]
        for number, line in enumerate(iter(lambda: text.readline(LINE_LENGTH_MAX + 1), ""), 1):
            if len(line) > LINE_LENGTH_MAX:
                raise BadLine(f"{name}:{number}: over {LINE_LENGTH_MAX:,} characters without a line break")
            # UTF-16 without its byte order mark is valid UTF-8, but for the zeros.
            if (not line.isascii() and _NOT_TEXT.search(line)) or "\0" in line:
                raise BadLine(f"{name}:{number}: is not text in {encoding}: {_CURE}")
            yield TextLine(number, line if number > 1 else line.lstrip("\ufeff"), counted.read_bytes)
    except LookupError:
        raise BadLine(f"encoding {encoding!r} is not known: give one such as utf-8, cp1252 or shift_jis") from None
    except UnicodeError as error:
        raise BadLine(f"{name}:{number + 1}: is not text in {encoding} from about here ({error}): {_CURE}") from None
