"""Read text files line by line in the encoding that the file shows: UTF-8, UTF-16 or UTF-32."""

import codecs
import io
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from aegis_replication.errors import AegisError

LINE_LENGTH_MAX: Final = 32 * 1024 * 1024
_CHUNK_BYTES: Final = 1024 * 1024
_BOM_BYTES_MAX: Final = 4
BOM: Final = "\ufeff"
UTF_8_ADVICE: Final = "save the file as UTF-8"
# The magic bytes of binary formats, with advice on extracting their text.
_BINARY_FORMAT_ADVICE: Final = {
    b"\x1f\x8b": "compressed with gzip: decompress it first with gunzip",
    b"BZh91AY&SY": "compressed with bzip2: decompress it first with bunzip2",
    b"\xfd7zXZ\0": "compressed with xz: decompress it first with unxz",
    b"\x28\xb5\x2f\xfd": "compressed with zstd: decompress it first with unzstd",
    b"PK\x03\x04": "a spreadsheet or a zip archive: save the sheet as CSV, or unpack the archive",
    b"\xd0\xcf\x11\xe0": "a spreadsheet: save the sheet as CSV",
}


class TextLine(NamedTuple):
    """One line of a text file, with its line ending."""

    number: int  # from 1
    text: str
    read_bytes: int  # so much of the file had been read by then


def text_lines(
    source: Any, name: str, form: str, error: type[AegisError], *, encoding: str = "", cure: str = UTF_8_ADVICE
) -> Iterator[TextLine]:
    """Yield every line of the binary file `source`. Without `encoding`, the file's first bytes tell its encoding.

    Raises `error` at the first line that is too long or has bytes that aren't text. The message has the file's `name`,
    the line, what the file should hold (`form`, such as CSV) and what to do (`cure`).
    """
    chunk = source.read1(_CHUNK_BYTES)
    while len(chunk) < _BOM_BYTES_MAX and (more := source.read1(_CHUNK_BYTES)):
        chunk += more
    if packed := next((what for beginning, what in _BINARY_FORMAT_ADVICE.items() if chunk.startswith(beginning)), None):
        raise error(f"{name}: not {form}, but {packed}")
    encoding = encoding or detect_encoding(chunk)
    try:
        "".encode(encoding)
    except LookupError:
        raise error(f"encoding {encoding!r} is not known: give one such as utf-8, cp1252 or shift_jis") from None
    # Bytes that aren't text become lone surrogates, so that the line in which they stand can be named.
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder(encoding)("surrogateescape"), translate=False)
    rest = BOM  # taken off the first line, whether or not the decoder has done so
    number = read_bytes = 0
    while chunk or rest:
        read_bytes += len(chunk)
        try:
            text = rest + decoder.decode(chunk, final=not chunk)
        except UnicodeError as undecodable:  # without a reason if a byte order mark is missing
            what = f"{encoding.upper()} ({getattr(undecodable, 'reason', undecodable)})"
            raise error(f"{name}:{number + 1}: not {form} in {what}, at or shortly after this line: {cure}") from None
        rest = ""
        for line in io.StringIO(text, newline=""):
            if chunk and not line.endswith(("\n", "\r")):
                rest = line  # continues in the next chunk
                break
            number += 1
            if (found := _find_undecodable_byte(line)) is not None:
                what = f"byte {ord(line[found]) & 0xFF:#04x} after {line[max(0, found - 20) : found].lstrip(BOM)!r}"
                raise error(f"{name}:{number}: not {form}: {what} is not {encoding.upper()}: {cure}")
            yield TextLine(number, line if number > 1 else line.lstrip(BOM), read_bytes)
        if len(rest) > LINE_LENGTH_MAX:
            raise error(f"{name}:{number + 1}: over {LINE_LENGTH_MAX:,} characters without a line break: not {form}")
        chunk = source.read1(_CHUNK_BYTES) if chunk else b""


def detect_encoding(beginning: bytes) -> str:
    """Return the encoding that a file's first four bytes show: a byte order mark, or zeros beside ASCII letters."""
    first = beginning[:_BOM_BYTES_MAX]
    if len(first) < _BOM_BYTES_MAX:
        return "utf-8"
    if first in (codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE):
        return "utf-32"
    if first.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "utf-16"
    return _ENCODINGS_BY_ZERO_BYTES.get(bytes(byte != 0 for byte in first), "utf-8")


_ENCODINGS_BY_ZERO_BYTES: Final = {
    b"\1\0\1\0": "utf-16-le",
    b"\0\1\0\1": "utf-16-be",
    b"\1\0\0\0": "utf-32-le",
    b"\0\0\0\1": "utf-32-be",
}


def _find_undecodable_byte(line: str) -> int | None:
    """Return where in `line` the first byte stands that wasn't text; None if there is none."""
    if not line.isascii():
        try:
            line.encode()
        except UnicodeEncodeError as error:
            return error.start
    return None
