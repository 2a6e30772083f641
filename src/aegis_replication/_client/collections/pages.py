"""The entries and pages of a collection, and the cursors that continue a query."""

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from aegis_replication.errors import InvalidCursor
from aegis_replication.partition.encoding import encode
from aegis_replication.partition.ranges import common_prefix_length
from aegis_replication.state_machine.commands import KeyValue, Page
from aegis_replication.state_machine.message import Span

_CURSOR_FORMAT: Final = b"\x01"
_CHECKSUM_BYTES: Final = 8


@dataclass(frozen=True)
class Entry[T, K = str]:
    """An object of a collection, with its key (without the collection's prefix) and its version."""

    key: K
    value: T
    version: int


@dataclass(frozen=True)
class EntryPage[T, K = str]:
    """One page of a collection's entries. Iterating over it yields its `items`, and `len` counts them.

    A page is false if it is empty and no other page follows.

    `cursor` is URL-safe text that continues the same query, or None after the last page. It isn't encrypted: its holder
    can read the position in it, but can't use it to reach entries outside the query.
    """

    items: tuple[Entry[T, K], ...]
    cursor: str | None

    def __iter__(self) -> Iterator[Entry[T, K]]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)

    def __bool__(self) -> bool:
        # An empty page with a cursor stays true, so that `while page:` doesn't stop before the last page.
        return bool(self.items) or self.cursor is not None


class PageQuery(NamedTuple):
    """The stored range and the direction of a collection's `list`."""

    span: Span
    reverse: bool

    def arguments(self, cursor: str | None) -> dict[str, Any]:
        """Return the arguments with which the client lists the page at `cursor`."""
        position = decode_cursor(self.span, self.reverse, cursor)
        return {"start": self.span[0], "end": self.span[1], "reverse": self.reverse, "cursor": position}

    def page[T, K](self, stored: Page, entry: Callable[[KeyValue], Entry[T, K]]) -> EntryPage[T, K]:
        """Return the EntryPage for the client's page."""
        return EntryPage(tuple(map(entry, stored.items)), encode_cursor(self.span, self.reverse, stored.cursor))


def encode_cursor(span: Span, reverse: bool, position: bytes | None) -> str | None:
    """Return the text for `position`, the cursor of a Page of the stored range `span`; None for None."""
    if position is None:
        return None
    query = encode((span[0], span[1] or b"", int(bool(reverse)), position))
    checksum = blake2b(query, digest_size=_CHECKSUM_BYTES).digest()
    return urlsafe_b64encode(_CURSOR_FORMAT + checksum + position.removeprefix(_shared(span))).decode().rstrip("=")


def decode_cursor(span: Span, reverse: bool, cursor: object) -> bytes | None:
    """Return the position within `span` that `encode_cursor` was given. Raises InvalidCursor for any other text."""
    if cursor is None:
        return None
    if isinstance(cursor, str):
        with suppress(ValueError):
            # Since Python 3.15, `urlsafe_b64decode` would warn about a damaged cursor that contains "+" or "/".
            data = b64decode(cursor.replace("-", "+").replace("_", "/") + "==")
            position = _shared(span) + data[len(_CURSOR_FORMAT) + _CHECKSUM_BYTES :]
            is_inside = span[0] <= position and (span[1] is None or position <= span[1])
            if is_inside and encode_cursor(span, reverse, position) == cursor:
                return position
    raise InvalidCursor(
        f"cursor {cursor!r:.60} is damaged or belongs to another query: pass page.cursor unchanged, with the same "
        "range and direction, or omit it to get the first page"
    )


def _shared(span: Span) -> bytes:
    """Return the bytes with which all positions in `span` begin."""
    start, end = span
    return start if end and end.startswith(start) else start[: common_prefix_length(start, end)]
