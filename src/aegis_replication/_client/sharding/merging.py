"""Merge the pages of several shards in key order. This module does no I/O; it returns the requests to send."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping
from math import ceil, sqrt
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from aegis_replication._base.ids import GroupId
from aegis_replication._client.spans import cursor_after, resumed
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX, KeyValue, Page, Range, ReverseRange
from aegis_replication.state_machine.message import contains

# Of n hashed keys a shard holds its share, give or take the square root of that. With so many of these deviations
# to spare, one round of requests fills most pages.
_SPARE_DEVIATIONS: Final = 2.5

_KEY: Final = attrgetter("key")


class Merge:
    """A k-way merge of one range of keys over several shards: fetch `requests`, `add` the answers, and repeat.

    An item is released only when every shard has been read up to its key, so a truncated page skips no items. At most
    one and a half pages per shard are buffered.
    """

    def __init__(
        self,
        shards: Iterable[GroupId],
        start: bytes,
        end: bytes | None,
        *,
        is_ordered: bool = False,
        reverse: bool = False,
    ) -> None:
        """If the keys of each shard come before those of the next (`is_ordered`), one is read after the other."""
        self._is_ordered, self._reverse = is_ordered, reverse
        self._query = (ReverseRange if reverse else Range)(start, end)
        # The unread range of each shard. A shard that has no more keys is removed.
        self._remaining = dict.fromkeys([*shards][:: -1 if reverse else 1], self._query)
        self._held: dict[GroupId, list[KeyValue]] = {shard: [] for shard in self._remaining}  # fetched, not released
        self._refill_at = dict.fromkeys(self._remaining, 0)  # a shard is asked again when so few of its items are held

    @property
    def is_done(self) -> bool:
        """Whether all items of the range have been released."""
        return not self._remaining

    def requests(self, wanted: int) -> dict[GroupId, Range]:
        """Return the next query for each shard whose buffer is low, to get about `wanted` more items."""
        low = [shard for shard in self._remaining if len(self._held[shard]) <= self._refill_at[shard]]
        low = low[:1] if self._is_ordered else low
        share = wanted / len(low)
        limit = min(wanted, ceil(share + _SPARE_DEVIATIONS * sqrt(share)))
        return {shard: replace(self._remaining[shard], limit=limit) for shard in low}

    def add(self, pages: Mapping[GroupId, Page]) -> list[KeyValue]:
        """Buffer the replies to `requests`, and return the items that can now be released, in order."""
        for shard, page in pages.items():
            self._held[shard] += page.items
            self._refill_at[shard] = len(page.items) // 2
            if page.cursor is None:
                del self._remaining[shard]
            else:
                self._remaining[shard] = resumed(self._query, page.cursor)
        is_unread = self._unread_predicate()
        released: list[KeyValue] = []
        for held in self._held.values():
            count = bisect_left(held, True, key=is_unread)
            released += held[:count]
            del held[:count]
        return sorted(released, key=_KEY, reverse=self._reverse)

    def _unread_predicate(self) -> Callable[[KeyValue], bool]:
        """Return a test of whether some shard has yet to be read up to an item."""
        if self._is_ordered or self.is_done:
            return lambda item: False
        ends = [query.end for query in self._remaining.values()]
        start = min(query.start for query in self._remaining.values())
        unread = (start, None if None in ends else max(end or b"" for end in ends))
        return lambda item: contains(unread, item.key)

    def page(self, released: list[KeyValue], limit: int) -> Page | None:
        """Return a Page of the items `released` so far, or None if more should be fetched first.

        Buffered items are refetched for the next page, so a page ends by size only once it is at least as large as the
        buffers.
        """
        if self.is_done and len(released) <= limit:
            return Page(tuple(released), None)
        if len(released) < limit:
            held_bytes = sum(map(_size_bytes, self._held.values()))
            if _size_bytes(released) < max(REPLY_BYTES_MAX, held_bytes):
                return None
        items = tuple(released[:limit])
        return Page(items, cursor_after(self._query, items[-1].key))


def _size_bytes(items: list[KeyValue]) -> int:
    """Return the size of the keys and values of `items`."""
    return sum(len(item.key) + len(item.value) for item in items)
