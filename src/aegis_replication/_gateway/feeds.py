"""The long polls that the watches of one user share, and the subscriptions that receive their changes.

Watches of one range share a feed. If there are many ranges, neighbors share the feed of their common prefix. All reads
use the user's own client, so the cluster checks the user's rights for the whole range of a feed.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

from aegis_replication._core.coordination.cursors import Span
from aegis_replication._core.keys.polls import common_prefix
from aegis_replication.errors import AegisError, DeadlineExceeded, PermissionDenied, Retryable, Unusable
from aegis_replication.state_machine.commands import REPLY_BYTES_MAX, prefix_end
from aegis_replication.state_machine.coordination import WAIT_MS_MAX, ChangePage, Changes, Header, KeyChange, Select

BUFFERED_BYTES_MAX: Final = 4 * 1024 * 1024
"""When this much waits for one stream, further changes are left to be read from the history."""

EXACT_FEEDS_MAX: Final = 64
"""The number of ranges with a feed of their own. Beyond it, the closest half of them get one common feed."""

RETRY_SECONDS: Final = 0.1
_CHANGE_OVERHEAD_BYTES: Final = 256
_REFERENCE_BYTES: Final = 8
_PREFIX_BYTES_MAX: Final = 64  # a change is looked up once for each length of prefix

Read: TypeAlias = Callable[[Any], Awaitable[Any]]


class Inbox:
    """The subscriptions of one stream that need attention, and the size of the changes that they hold."""

    def __init__(self) -> None:
        self.ready: dict[Subscription, None] = {}  # those that need the stream's attention, in the order of arrival
        self.held_bytes = 0
        self.has_updates, self.has_outage = asyncio.Event(), asyncio.Event()
        self._change_refcounts: dict[int, int] = {}  # how many subscriptions hold each change, by its id

    def count(self, changes: Iterable[KeyChange], step: int) -> None:
        """Count one holder more (1) or less (-1) for each change. Its size counts once, however many hold it."""
        holders = self._change_refcounts
        for change in changes:
            before = holders.pop(id(change), 0)
            if after := before + step:
                holders[id(change)] = after
            self.held_bytes += step * (_REFERENCE_BYTES if before and after else change_bytes(change))


class Subscription:
    """The changes of one range from a revision on.

    Those from `next_revision` to `_buffered_from_revision` have to be read from the history. The later ones that a feed
    has offered are in `_held`.
    """

    def __init__(self, inbox: Inbox, span: Span, revision: int, history_id: int) -> None:
        self.inbox, self.span, self._history_id = inbox, span, history_id
        self.prefix = _short_prefix(*span)
        self.feed: _Feed | None = None
        self.next_revision = revision  # all earlier changes have been taken
        self._first_wanted_revision = revision  # a feed's earlier changes are ignored
        self._held: deque[KeyChange] = deque()
        self._buffered_from_revision = 0

    @property
    def has_backlog(self) -> bool:
        """Whether changes may be waiting."""
        return bool(self._held) or self.next_revision < self._buffered_from_revision

    async def take(self, read: Read, last: int) -> list[KeyChange]:
        """Return the next whole revisions up to `last`. Raises the errors of `read` if it needs the history."""
        if self.next_revision < self._buffered_from_revision:
            query = Changes(*self.span, self.next_revision, history_id=self._history_id)
            page = await _complete_first_revision(read, query, await read(query))
            self.next_revision = min(page.next_revision, self._buffered_from_revision, last + 1)
            return [each for each in page.changes if each.revision < self.next_revision]
        changes: list[KeyChange] = []
        held, size = self._held, 0
        while held and held[0].revision <= last:
            if size >= REPLY_BYTES_MAX and held[0].revision != changes[-1].revision:
                break
            changes.append(held.popleft())
            size += change_bytes(changes[-1])
        self.inbox.count(changes, -1)
        offered = max(self._first_wanted_revision, self.feed.next_revision if self.feed else 0)
        self.next_revision = min(held[0].revision if held else offered, last + 1)
        return changes

    def offer_changes(self, changes: list[KeyChange]) -> None:
        """Hold those of a feed's next changes that are in the range. If the inbox is full, note where they begin."""
        (start, end), first = self.span, self._first_wanted_revision
        changes = [c for c in changes if c.revision >= first and start <= c.key and (end is None or c.key < end)]
        if changes:
            if self.inbox.held_bytes >= BUFFERED_BYTES_MAX:
                self._defer_to_history(changes[0].revision, changes[-1].revision + 1)
            else:
                self._held += changes
                self.inbox.count(changes, 1)
            self.wake()

    def attach(self, feed: _Feed) -> None:
        """Receive the changes of `feed`. Those that it has passed already will be read from the history."""
        self.feed = feed
        feed.add(self)
        if self._first_wanted_revision < feed.next_revision:
            self._defer_to_history(self._first_wanted_revision, feed.next_revision)
            self.wake()

    def detach(self) -> None:
        """Leave the feed, if there is one. A feed ends with its last subscription."""
        if feed := self.feed:
            self.feed, self._first_wanted_revision = None, max(self._first_wanted_revision, feed.next_revision)
            feed.remove(self)

    def close(self) -> None:
        """Leave the feed and the inbox."""
        self.detach()
        self._drop_buffered()
        self.inbox.ready.pop(self, None)

    def wake(self) -> None:
        """Ask for the stream's attention."""
        self.inbox.ready[self] = None
        self.inbox.has_updates.set()

    def _defer_to_history(self, first: int, end: int) -> None:
        """Leave the revisions [first, end), and the held ones before them, to the history."""
        if self.next_revision >= self._buffered_from_revision:
            self.next_revision = self._held[0].revision if self._held else first
        self._buffered_from_revision = end
        self._drop_buffered()

    def _drop_buffered(self) -> None:
        """Discard the held changes."""
        self.inbox.count(self._held, -1)
        self._held.clear()


class Feeds:
    """The feeds of one user. `read` asks the leader, and `poll` waits for changes."""

    def __init__(self, read: Read, poll: Read) -> None:
        self.read, self.poll = read, poll
        self._exact_range_feeds: dict[Span, _Feed] = {}
        self._shared: dict[Span, _Feed] = {}
        self._denied_prefixes: set[bytes] = set()  # prefixes that the user may not read as a whole
        self._join_lock = asyncio.Lock()

    async def join(self, subscription: Subscription, header: Header) -> None:
        """Attach a subscription to a feed. A new feed begins after the revision of `header`."""
        span = subscription.span
        async with self._join_lock:
            if not self._exact_range_feeds:
                self._denied_prefixes.clear()
            feed = self._exact_range_feeds.get(span) or next(
                (each for each in self._shared.values() if each.covers(span)), None
            )
            subscription.attach(feed or _Feed(self, self._exact_range_feeds, span, header))
            if feed is None and len(self._exact_range_feeds) > EXACT_FEEDS_MAX:
                with suppress(Retryable, DeadlineExceeded):  # the next new feed tries again
                    await self._merge_exact_feeds()

    async def _merge_exact_feeds(self) -> None:
        """Replace the exact feeds under the longest crowded prefix by one feed, if the user may read that prefix."""
        own = sorted(_short_prefix(*span) for span in self._exact_range_feeds)
        runs = zip(own, own[EXACT_FEEDS_MAX // 2 :], strict=False)
        crowded = {_short_prefix(first, prefix_end(last)) for first, last in runs}
        prefix = max(sorted(crowded - self._denied_prefixes), key=len, default=None)
        if prefix is None:
            return
        span = prefix, prefix_end(prefix)
        try:
            header = (await self.read(Select(*span, limit=0))).header
        except PermissionDenied:
            self._denied_prefixes.add(prefix)
            return
        merged = [feed for each, feed in self._exact_range_feeds.items() if _short_prefix(*each).startswith(prefix)]
        await asyncio.gather(*(feed.advance_to_revision(header.revision) for feed in merged))
        for subscription in [each for feed in merged for each in feed.members()]:
            subscription.detach()
            subscription.attach(self._shared.get(span) or _Feed(self, self._shared, span, header))


class _Feed:
    """Polls for the changes of one range while it has subscriptions. For that time, it is listed in `table`."""

    def __init__(self, feeds: Feeds, table: dict[Span, _Feed], span: Span, header: Header) -> None:
        self._feeds, self._feeds_by_span, self._span, self._history_id = feeds, table, span, header.history_id
        self.next_revision = header.revision + 1  # all earlier changes have been offered
        self._subscriptions_by_prefix: dict[bytes, dict[Subscription, None]] = {}  # by their prefix
        self._prefix_lengths: set[int] = set()  # of those prefixes, and of former ones
        self._has_polled = asyncio.Event()
        self._task = asyncio.create_task(self._run())
        table[span] = self

    def covers(self, span: Span) -> bool:
        """Return whether the feed's range includes `span`."""
        start, end = self._span
        return start <= span[0] and (end is None or (span[1] is not None and span[1] <= end))

    def members(self) -> list[Subscription]:
        """Return all subscriptions."""
        return [each for group in self._subscriptions_by_prefix.values() for each in group]

    def add(self, subscription: Subscription) -> None:
        """Add a subscription."""
        self._subscriptions_by_prefix.setdefault(subscription.prefix, {})[subscription] = None
        self._prefix_lengths.add(len(subscription.prefix))

    def remove(self, subscription: Subscription) -> None:
        """Remove a subscription, and end the feed if it was the last one."""
        group = self._subscriptions_by_prefix[subscription.prefix]
        del group[subscription]
        if not group:
            del self._subscriptions_by_prefix[subscription.prefix]
        if not self._subscriptions_by_prefix:
            del self._feeds_by_span[self._span]
            self._task.cancel()
            self._has_polled.set()

    async def advance_to_revision(self, revision: int) -> None:
        """Return when the changes up to the committed `revision` have been offered, or the feed has ended."""
        while self._subscriptions_by_prefix and self.next_revision <= revision:
            self._has_polled.clear()
            try:
                await self._fetch(self._feeds.read, 0)
            except AegisError:  # after a compaction, only the parked poll can show that nothing was missed
                if self._subscriptions_by_prefix:
                    await self._has_polled.wait()

    async def _run(self) -> None:
        """Poll until an error is final. Then each stream finds out what the error means for its own ranges."""
        now = asyncio.get_running_loop().time
        while True:
            first, began = self.next_revision, now()
            try:
                await self._fetch(self._feeds.poll, WAIT_MS_MAX)
            except Unusable:
                break
            except Retryable, DeadlineExceeded:
                for each in self.members():
                    each.inbox.has_outage.set()
            except AegisError:
                if self.next_revision == first:
                    break
            self._has_polled.set()
            if self.next_revision == first:  # a replica without a leader answers at once
                await asyncio.sleep(began + RETRY_SECONDS - now())
        for each in self.members():
            each.detach()
            each.wake()

    async def _fetch(self, read: Read, wait_ms: int) -> None:
        """Read the next whole revisions, and offer those that no concurrent call has offered meanwhile."""
        query = Changes(*self._span, self.next_revision, 0, wait_ms, self._history_id)
        page = await _complete_first_revision(self._feeds.read, query, await read(query))
        by_prefix: defaultdict[bytes, list[KeyChange]] = defaultdict(list)
        for change in page.changes:
            if self.next_revision <= change.revision < page.next_revision:
                prefixes = {change.key[:length] for length in self._prefix_lengths}
                for prefix in self._subscriptions_by_prefix.keys() & prefixes:
                    by_prefix[prefix].append(change)
        self.next_revision = max(self.next_revision, page.next_revision)
        for prefix, changes in by_prefix.items():
            for subscription in self._subscriptions_by_prefix[prefix]:
                subscription.offer_changes(changes)


def change_bytes(change: KeyChange) -> int:
    """Return an upper bound on the size of a change's event."""
    before, after = change.before, change.after
    values = (len(before.value) if before else 0) + (len(after.value) if after else 0)
    return _CHANGE_OVERHEAD_BYTES + 2 * len(change.key) + values


async def _complete_first_revision(read: Read, query: Changes, page: ChangePage) -> ChangePage:
    """Return the result `page` of `query`, extended to the end of its first revision."""
    changes = page.changes
    while page.next_position and page.next_revision == query.revision:
        page = await read(replace(query, position=page.next_position, wait_ms=0))
        changes += page.changes
    return replace(page, changes=changes)


def _short_prefix(start: bytes, end: bytes | None) -> bytes:
    """Return the longest prefix, up to _PREFIX_BYTES_MAX, that all keys of [start, end) share."""
    return common_prefix(start[:_PREFIX_BYTES_MAX], end)
