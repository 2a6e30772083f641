"""The ranges that one attempt of a transaction has read or deleted."""

from collections.abc import Callable, Mapping
from typing import Protocol

from aegis_replication._client.spans import covered, cursor_after, resumed, without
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
from aegis_replication.state_machine.message import Footprint, Span, contains


class Keyspace(Protocol):
    """The requests of a transaction that depend on how keys are divided among shards."""

    async def page(self, query: Range, timeout: float | None) -> tuple[Page, list[CheckRange]]:
        """Return the first page of `query`, and the checks that validate it."""

    async def count(self, span: Span, timeout: float | None) -> list[CheckRange]:
        """Return the checks that validate `span`. Their counts add up to its number of keys."""

    async def reserve(self, ticket: Ticket, keys: Footprint, work_seconds: float, timeout: float | None) -> bool:
        """Reserve `keys` with `Ticket.acquire`, and return whether that succeeded."""


class Ranges:
    """Reads ranges as a transaction sees them, and collects the range operations of its commit."""

    __slots__ = ("checks", "cleared", "scanned")

    def __init__(self) -> None:
        self.checks: dict[CheckRange, None] = {}  # an ordered set
        self.cleared: list[Span] = []  # deleted before any of the buffered writes
        self.scanned: list[Span] = []  # the whole ranges that were asked for; a retry may read other pages of them

    def __len__(self) -> int:
        return len(self.checks) + len(self.cleared)

    def operations(self) -> list[Operation]:
        """Return the operations that precede the buffered writes in the commit."""
        return [*self.checks, *[DeleteRange(*span) for span in self.cleared]]

    def is_cleared(self, key: bytes) -> bool:
        """Return whether `key` lies in a deleted range."""
        return any(contains(span, key) for span in self.cleared)

    async def count(self, keyspace: Keyspace, span: Span, time_left: Callable[[], float | None]) -> int:
        """Return the number of stored keys in `span` outside the deleted ranges."""
        checks = [check for part in without(span, self.cleared) for check in await keyspace.count(part, time_left())]
        self._record(span, checks)
        return sum(check.count for check in checks)

    async def page(
        self,
        keyspace: Keyspace,
        query: Range,
        written: Mapping[bytes, bytes | None],
        time_left: Callable[[], float | None],
    ) -> Page:
        """Return the first page of `query` with the buffered writes applied. Only the last page may be empty."""
        span, reverse = (query.start, query.end), type(query) is ReverseRange
        unread = without(span, self.cleared)[:: 1 if reverse else -1]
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
        if unread:
            cursor = unread[-1][1] if reverse else unread[-1][0]
        shown = covered(query, cursor)
        for key, value in written.items():
            if value is not None and contains(shown, key):
                found[key] = KeyValue(key, value, 0)
        keys = sorted(found, reverse=reverse)
        if len(keys) > query.limit:
            cursor = cursor_after(query, keys[query.limit - 1])
        return Page(tuple([found[key] for key in keys[: query.limit]]), cursor)

    def _record(self, span: Span, checks: list[CheckRange]) -> None:
        """Keep the checks of a read within `span`."""
        self.checks |= dict.fromkeys(checks)
        if without(span, self.scanned[-1:]):
            self.scanned.append(span)
