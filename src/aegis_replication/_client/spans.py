"""Arithmetic on ranges of keys, and on the cursors of range queries in both directions."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.loop_thread import page_items
from aegis_replication._client.arguments import page_limit
from aegis_replication.state_machine.commands import KeyValue, Page, Range, ReverseRange, text_key
from aegis_replication.state_machine.message import Span

_BUFFERS: Final[tuple[type, ...]] = (bytearray, memoryview)


def range_query(span: Span, limit: int, reverse: bool, cursor: bytes | None = None) -> Range:
    """Return the query for one page of `span`. Raises InvalidArgument for a bad limit or cursor."""
    query = (ReverseRange if reverse else Range)(*span, page_limit(limit))
    return (
        query if cursor is None else resumed(query, bytes(cursor) if isinstance(cursor, _BUFFERS) else text_key(cursor))
    )


def resumed(query: Range, cursor: bytes) -> Range:
    """Return the query for the keys that remain at `cursor`. No cursor widens the range."""
    remaining = (b"", cursor) if type(query) is ReverseRange else (cursor, None)
    start, end = intersection((query.start, query.end), remaining) or (query.start, query.start)
    return replace(query, start=start, end=end)


def cursor_after(query: Range, key: bytes) -> bytes:
    """Return the cursor of a page of `query` that ends with `key`."""
    return key if type(query) is ReverseRange else key + b"\0"


def covered(query: Range, cursor: bytes | None) -> Span:
    """Return the range that a page of `query` with this cursor shows completely."""
    if cursor is None:
        return query.start, query.end
    return (cursor, query.end) if type(query) is ReverseRange else (query.start, cursor)


async def scan_pages(query: Range, read: Callable[[Range], Awaitable[Page]]) -> AsyncIterator[KeyValue]:
    """Yield all items of the range of `query`, reading one page at a time."""
    while True:
        page = await read(query)
        for item in page_items(page.items):
            yield item
        if page.cursor is None:
            return
        query = resumed(query, page.cursor)


def contains(span: Span, key: bytes) -> bool:
    """Return whether `key` lies in `span`."""
    return span[0] <= key and (span[1] is None or key < span[1])


def intersection(one: Span, other: Span) -> Span | None:
    """Return the keys that two ranges share, or None if there are none."""
    start, end = max(one[0], other[0]), min([end for _, end in (one, other) if end is not None], default=None)
    return (start, end) if end is None or start < end else None


def without(span: Span, removed: Iterable[Span]) -> list[Span]:
    """Return the nonempty parts of `span` outside the nonempty ranges `removed`, in key order."""
    parts = [span] if contains(span, span[0]) else []
    for start, end in removed:
        outside: list[Span] = [(b"", start)] if end is None else [(b"", start), (end, None)]
        parts = [kept for part in parts for side in outside if (kept := intersection(part, side))]
    return parts
