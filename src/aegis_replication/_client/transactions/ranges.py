"""The ranges that one attempt of a transaction has read or deleted."""

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Protocol

from sortedcontainers import SortedList  # type: ignore[import-untyped]

from aegis_replication._base.key_ranges import KeyRanges
from aegis_replication._client.spans import covered, cursor_after, resumed
from aegis_replication._client.transactions.confirmation import Leaders
from aegis_replication._client.transactions.tickets import Ticket
from aegis_replication.state_machine.commands import (
    KEYS_PER_REPLY_MAX,
    CheckRange,
    DeleteRange,
    KeyValue,
    Operation,
    Page,
    Range,
    ReverseRange,
)
from aegis_replication.state_machine.message import Footprint, Span, contains, intersection


class Keyspace(Protocol):
    """The requests of a transaction that depend on how keys are divided among shards.

    `get_unconfirmed` and `still_lead` may begin on the thread of a blocking caller.
    """

    loop: Callable[[], object]
    """Returns the event loop of a client that has sent a request."""

    offers_unconfirmed: Callable[[], bool]
    """Returns whether `get_unconfirmed` is likely to save a round trip. Any thread may call it."""

    async def get_unconfirmed(
        self, keys: list[bytes], timeout: float | None
    ) -> tuple[list[KeyValue | None], Leaders] | None:
        """Return the items of `keys` and the leaders that have read them; None if an ordinary read is needed."""

    async def still_lead(self, leaders: Leaders, timeout: float) -> bool:
        """Return whether a majority confirms each of `leaders` in its term."""

    async def page(self, query: Range, timeout: float | None) -> tuple[Page, list[CheckRange]]:
        """Return the first page of `query`, and the checks that validate it."""

    async def count(self, span: Span, timeout: float | None) -> list[CheckRange]:
        """Return the checks that validate `span`. Their counts add up to its number of keys."""

    async def reserve(self, ticket: Ticket, keys: Footprint, work_seconds: float, timeout: float | None) -> bool:
        """Reserve `keys` with `Ticket.acquire`, and return whether that succeeded."""


class Ranges:
    """Reads ranges as a transaction sees them, and collects the range operations of its commit."""

    __slots__ = ("_cleared_keys", "_sorted_writes", "checks", "cleared", "scanned")

    def __init__(self) -> None:
        self.checks: dict[CheckRange, None] = {}  # an ordered set
        self.cleared: list[Span] = []  # deleted before any of the buffered writes
        self.scanned: list[Span] = []  # the whole ranges that were asked for; a retry may read other pages of them
        self._cleared_keys = KeyRanges()  # the union of `cleared`
        self._sorted_writes: SortedList | None = None  # the written keys as of the last range read

    def __len__(self) -> int:
        return len(self.checks) + len(self.cleared)

    def operations(self) -> list[Operation]:
        """Return the operations that precede the buffered writes in the commit."""
        return [*self.checks, *[DeleteRange(*span) for span in self.cleared]]

    def is_cleared(self, key: bytes) -> bool:
        """Return whether `key` lies in a deleted range."""
        return key in self._cleared_keys

    def clear(self, span: Span, written: dict[bytes, bytes | None]) -> None:
        """Delete a nonempty range, and remove the buffered writes within it from `written`."""
        self.cleared.append(span)
        self._cleared_keys.add(*span)
        for key in [*self.written_in(span, written)]:
            self._sorted(written).remove(key)
            del written[key]

    def written_in(self, span: Span, written: dict[bytes, bytes | None], *, reverse: bool = False) -> Iterator[bytes]:
        """Iterate over the keys of the buffered writes within `span`, in key order."""
        return iter(self._sorted(written).irange(*span, (True, False), reverse) if written else ())

    def changes_in(self, span: Span, written: dict[bytes, bytes | None]) -> object:
        """Return a value that changes whenever the transaction adds or removes a key of `span`."""
        return self._uncleared(span), {key: written[key] is None for key in self.written_in(span, written)}

    def _sorted(self, written: dict[bytes, bytes | None]) -> SortedList:
        """Return the keys of `written`. Only `clear` may remove keys from that dict, so its new keys are its last."""
        keys = self._sorted_writes = self._sorted_writes or SortedList()
        if added := len(written) - len(keys):
            keys.update(islice(reversed(written), added))
        return keys

    def _uncleared(self, span: Span) -> list[Span]:
        """Return the nonempty parts of `span` outside the deleted ranges, in key order."""
        return [*self._cleared_keys.gaps(*span)] if contains(span, span[0]) else []

    async def count(self, keyspace: Keyspace, span: Span, time_left: Callable[[], float | None]) -> int:
        """Return the number of stored keys in `span` outside the deleted ranges."""
        checks = [check for part in self._uncleared(span) for check in await keyspace.count(part, time_left())]
        self._record(span, checks)
        return sum(check.count for check in checks)

    async def page(
        self,
        keyspace: Keyspace,
        query: Range,
        written: dict[bytes, bytes | None],
        time_left: Callable[[], float | None],
    ) -> Page:
        """Return the first page of `query` with the buffered writes applied. Only the last page may be empty."""
        span, reverse = (query.start, query.end), type(query) is ReverseRange
        uncleared = self._uncleared(span)
        unread = uncleared[:: 1 if reverse else -1]
        found: dict[bytes, KeyValue] = {}
        cursor, hidden = None, 0
        while unread and len(found) < query.limit:
            # Reading ahead by the number of hidden keys passes a long run of them in a few requests.
            request = type(query)(*unread.pop(), min(query.limit - len(found) + hidden // 2, KEYS_PER_REPLY_MAX))
            page, checks = await keyspace.page(request, time_left())
            self._record(span, checks)
            visible = {item.key: item for item in page.items if written.get(item.key, b"") is not None}
            found, hidden = found | visible, hidden + len(page.items) - len(visible)
            if page.cursor is not None:
                rest = resumed(request, page.cursor)
                unread.append((rest.start, rest.end))
                if found and len(page.items) < request.limit:  # the page is full by size
                    break
        if self._uncleared(span) != uncleared:  # another task has deleted a range, and the buffered writes within it
            return await self.page(keyspace, query, written, time_left)
        if unread:
            cursor = unread[-1][1] if reverse else unread[-1][0]
        shown = self.written_in(covered(query, cursor), written, reverse=reverse)
        own = (KeyValue(key, value, 0) for key in shown if (value := written[key]) is not None)
        found |= {item.key: item for item in islice(own, query.limit + 1)}  # one more shows that a page follows
        keys = sorted(found, reverse=reverse)
        if len(keys) > query.limit:
            cursor = cursor_after(query, keys[query.limit - 1])
        return Page(tuple([found[key] for key in keys[: query.limit]]), cursor)

    def _record(self, span: Span, checks: list[CheckRange]) -> None:
        """Keep the checks of a read within `span`."""
        self.checks |= dict.fromkeys(checks)
        if contains(span, span[0]) and not (self.scanned and intersection(span, self.scanned[-1]) == span):
            self.scanned.append(span)
