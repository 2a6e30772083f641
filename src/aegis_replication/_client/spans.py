"""Arithmetic on ranges of keys, and on the cursors of range queries in both directions."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.loop_thread import page_items
from aegis_replication._client.arguments import page_limit, whole
from aegis_replication.errors import InvalidArgument
from aegis_replication.state_machine.commands import KeyValue, Page, Range, ReverseRange, text_key
from aegis_replication.state_machine.message import Span, intersection

_BUFFERS: Final[tuple[type, ...]] = (bytearray, memoryview)


def range_query(span: Span, limit: int, reverse: bool, cursor: bytes | None = None) -> Range:
    """Return the query for one page of `span`. Raises InvalidArgument for a bad limit or cursor."""
    query = (ReverseRange if reverse else Range)(*span, page_limit(limit))
    return (
        query if cursor is None else resumed(query, bytes(cursor) if isinstance(cursor, _BUFFERS) else text_key(cursor))
    )


def scan_query(span: Span, reverse: bool, page_size: int | None, max_items: int | None, limit: int | None) -> Range:
    """Return the query for the first page of a scan. `limit` is another name for `page_size`."""
    if limit is not None and page_size is not None:
        raise InvalidArgument("limit= is another name for page_size=: omit it, or bound the scan with max_items=")
    if max_items is not None and whole("max_items", max_items) < 0:
        raise InvalidArgument(f"max_items = {max_items}: give 0 or more, or None for all items")
    size = page_limit(1_000 if limit is None else limit) if page_size is None else page_limit(page_size, "page_size")
    return range_query(span, min(size, max_items or size), reverse)


def at_most(count: int | None, items: AsyncIterator[KeyValue]) -> AsyncIterator[KeyValue]:
    """Return the first `count` of `items`, or all for None. Nothing is read after the last of them."""

    async def _first(count: int) -> AsyncIterator[KeyValue]:
        while count and (item := await anext(items, None)) is not None:
            count -= 1
            yield item

    return items if count is None else _first(count)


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
