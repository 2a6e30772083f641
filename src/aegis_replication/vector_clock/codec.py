"""The versioned, platform-independent envelope of clocks and CRDTs, with validation helpers."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from aegis_replication._base.arguments import as_builtin_value, as_whole_number
from aegis_replication.errors import IncompatibleVersion, InvalidArgument, UndecodableBytes

FORMAT_VERSION: Final = 1
"""The newest version that this program writes and reads."""

COUNT_MAX: Final = 2**63 - 1
"""The highest count of an actor, and the highest timestamp."""


def pack(kind: str, body: Any) -> bytes:
    """Encode [version, kind, body]. To keep the encoding canonical, the caller must sort unordered collections."""
    return msgspec.msgpack.encode([FORMAT_VERSION, kind, body])


def unpack[T](kind: str, encoded: bytes, read: Callable[[Any], T]) -> T:
    """Return `read(body)` for an envelope. Raises UndecodableBytes, or IncompatibleVersion for a newer format."""
    found, body = open_envelope(encoded)
    if found != kind:
        raise UndecodableBytes(f"these bytes are a {found}, not a {kind}: decode them with {found}.from_bytes")
    return checked(kind, body, read)


def open_envelope(encoded: bytes) -> tuple[str, Any]:
    """Decode an envelope and return its kind and body."""
    try:
        envelope = msgspec.msgpack.decode(encoded)
    except (msgspec.DecodeError, TypeError, UnicodeDecodeError, RecursionError) as error:
        raise UndecodableBytes(
            f"not the bytes of a clock or a replicated type ({error}): truncated or damaged"
        ) from None
    if type(envelope) is list and envelope and type(envelope[0]) is int:
        version = envelope[0]
        if version > FORMAT_VERSION:
            raise IncompatibleVersion(
                f"written in format version {version}, but this release reads versions up to {FORMAT_VERSION}: "
                "upgrade aegis-replication"
            )
        if version == 1 and len(envelope) == 3 and type(envelope[1]) is str:
            return envelope[1], envelope[2]
    raise UndecodableBytes("not the bytes of a clock or a replicated type: expected [version, kind, body]")


def checked[T](kind: str, body: Any, read: Callable[[Any], T]) -> T:
    """Return `read(body)`, converting any error caused by malformed input to UndecodableBytes."""
    try:
        return read(body)
    except UndecodableBytes:
        raise
    except (TypeError, ValueError, KeyError, IndexError, AttributeError, RecursionError) as error:
        raise UndecodableBytes(f"not the body of a {kind}: {error}") from None


def actor_id(value: object) -> str:
    """Return a validated actor or node id: 1 to 200 characters, or a non-negative integer converted to str."""
    text = value if type(value) is str else as_builtin_value(value)
    if type(text) is str and 0 < len(text) <= 200 and (text.isascii() or is_unicode(text)):
        return text
    number = as_whole_number(value)
    if number is not None and number >= 0:
        return str(number)
    raise InvalidArgument(f"actor id {value!r}: give a string of 1 to 200 characters, such as 'n1', or a whole number")


def count(value: object, what: str = "count", least: int = 0) -> int:
    """Return `value` as an integer from `least` to COUNT_MAX, or raise InvalidArgument."""
    number = value if type(value) is int else as_whole_number(value)
    if number is not None and least <= number <= COUNT_MAX:
        return number
    raise InvalidArgument(f"{what} {value!r}: give a whole number from {least} to 2**63 - 1")


def is_unicode(text: str) -> bool:
    """Return whether the text can be encoded as UTF-8."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True
