"""Watches: streams of the changes in a range of keys."""

import asyncio
import os
from collections import deque
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final, Self

from msgspec.structs import replace

from aegis_replication._base.asyncio_tools import ignore_error
from aegis_replication._base.forks import is_inherited, require_own
from aegis_replication._client.arguments import seconds_of
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.rpc.timeouts import RETRY_SECONDS
from aegis_replication._client.sharding.topology import Connect, Topology
from aegis_replication._core.coordination.cursors import (
    Position,
    Span,
    encode_cursor,
    joined,
    part_behind,
    position_after,
    position_in,
)
from aegis_replication._core.coordination.feed import Change, Feed
from aegis_replication.errors import DeadlineExceeded, InvalidArgument, Unavailable, Unusable
from aegis_replication.shard.map import Shard
from aegis_replication.state_machine.coordination import WAIT_MS_MAX, Changes, Select
from aegis_replication.state_machine.message import contains

_FAILOVER_SECONDS: Final = 2.0  # after a failed poll, until a watch without a timeout counts a shard as unreachable
_GRACE_SECONDS: Final = 0.05  # lets a request that times out together with its call report the cause


class Watch:
    """An iterator over the changes of a range of keys. Create one with `db.watch()`.

    Iteration may continue after a cancellation or Unavailable without losing a change. At most one page per shard is
    buffered.
    """

    def __init__(
        self,
        connect: Connect,
        span: Span,
        *,
        initial: bool = False,
        since: list[Position] | None = None,
        timeout: float | None = None,
    ) -> None:
        self._connect, self._span, self._initial, self._since = connect, span, initial, since
        self._timeout = timeout  # None: the iteration outlasts any outage
        self._unreachable: set[Shard] = set()  # the shards whose last fetch has failed
        self._moved: set[Shard] = set()  # the new shards, until `_resume_in` has translated their positions
        self._topology: Topology
        self._feeds: dict[Shard, Feed] = {}
        self._fetches: dict[Shard, asyncio.Task[Any]] = {}
        self._positions: dict[bytes, Position] = {}  # after the delivered changes, by first token
        self._ready: deque[Change] = deque()
        self._terms: dict[int, int] = {}  # the highest seen, by shard id
        self._has_fetched = asyncio.Event()
        self._is_closed = False
        self._process = 0  # that has started the watch

    @property
    def cursor(self) -> str:
        """The value of `since=` that resumes after the delivered changes. It also advances while waiting for one."""
        if not self._positions:
            raise InvalidArgument("this watch has not started: enter its block first")
        return encode_cursor(self._span, self._positions.values())

    @property
    def is_synced(self) -> bool:
        """Whether the watch has started, and all initial keys have been delivered."""
        return bool(self._positions) and all(each.listing is None for each in self._positions.values())

    async def get(self, *, timeout: float | None = None) -> Change | None:
        """Return the next change, or None after `timeout` seconds. Raises Unusable if the watch is closed."""
        seconds = None if timeout is None else seconds_of(timeout)
        return self._take() if await self._wait_for_change(seconds) else None

    async def _wait_for_change(self, seconds: float | None) -> bool:
        """Wait until `_take` has a change. Return False on timeout. Raises Unusable if the watch is closed."""
        limit = asyncio.timeout(seconds)
        try:
            async with limit:
                while not self._ready:
                    if self._is_closed:
                        raise Unusable("this watch is closed: call watch() again, with since= to resume")
                    await self._advance()
        except TimeoutError:
            if not limit.expired():
                raise
            return False
        return True

    async def close(self) -> None:
        """Stop polling, and end the iteration. Leaving the block calls this method."""
        self._is_closed = True
        self._ready.clear()
        for fetch in () if is_inherited(self._process) else self._fetches.values():
            fetch.cancel()

    async def __aenter__(self) -> Self:
        if self._is_closed:
            raise InvalidArgument("this watch is closed: call watch() again, with since= to resume")
        if not self._feeds:
            self._process = os.getpid()
            async with starting("watch", self._timeout):
                topology = self._topology = await self._connect()
                positions = await topology.each(self._start_in, self._span)
            if not self._feeds:
                self._follow(topology, positions)
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        while (change := self._take()) is None:
            if self._is_closed:
                raise StopAsyncIteration
            await self._advance()
        return change

    def _take(self) -> Change | None:
        """Deliver the next buffered change, if there is one."""
        require_own(self._process, "watch")
        try:
            change = self._ready.popleft()
        except IndexError:
            return None
        self._positions[change._after.start] = change._after
        return change

    async def _start_in(self, shard: Shard) -> Position:
        """Return the starting position in `shard`."""
        if self._since is not None:
            return await self._resume_in(shard, self._since)
        found = await self._topology.ask(shard, Select(*self._span, limit=0))
        self._terms[shard.id] = found.header.term
        return position_after(shard, found, initial=self._initial)

    async def _resume_in(self, shard: Shard, earlier: list[Position]) -> Position:
        """Return the position in `shard` that continues from `earlier` ones. Raises Compacted."""
        found = await self._topology.ask(shard, Select(*self._span, limit=0))
        self._terms[shard.id] = found.header.term
        position = position_in(shard, earlier, self._topology.layout.tokens_of(self._span), found)
        position.check(found.header)
        if position.revision <= found.header.floor:  # raises Compacted if the range has lost a change
            await self._topology.ask(shard, Feed(self._span, position).query(0))
        return joined([replace(part, listing=await self._next_listing(shard, part)) for part in position.parts])

    async def _next_listing(self, shard: Shard, part: Position) -> bytes | None:
        """Return where `part` has its next initial key, or None, so that `is_synced` turns true with a delivery."""
        tokens, token = (part.start, part.end), self._topology.layout.map.token
        while part.listing is not None:
            query = Feed(self._span, part).query(0)
            page = await self._topology.ask(shard, replace(query, limit=1) if tokens == shard.tokens else query)
            if any(contains(tokens, token(key)) for key, _ in page.items):
                break
            part = replace(part, listing=page.cursor)
        return part.listing

    def _follow(self, topology: Topology, positions: Mapping[Shard, Position]) -> None:
        """Add a feed for each shard. No change may be buffered."""
        self._topology, token = topology, topology.layout.map.token
        self._feeds |= {shard: Feed(self._span, position, token) for shard, position in positions.items()}
        self._positions = {shard.start: feed.position for shard, feed in self._feeds.items()}

    def _follow_new_shards(self) -> None:
        """Replace the feeds of all shards that have split or merged."""
        topology, layout, earlier = self._topology, self._topology.layout, []
        for shard in [each for each in self._feeds if not layout.has(each)]:
            earlier.append(self._feeds.pop(shard).position)
            self._terms.pop(shard.id, None)
            self._unreachable.discard(shard)
            self._moved.discard(shard)
            if fetch := self._fetches.pop(shard, None):
                fetch.cancel()
        unchanged = {shard.id for shard in self._feeds}
        new = [shard for shard in topology.shards(self._span) if shard.id not in unchanged]
        self._moved.update(new)
        self._follow(topology, {shard: position_in(shard, earlier, layout.tokens_of(self._span)) for shard in new})

    async def _advance(self) -> None:
        """Wait for the next reply or failure of any shard, and buffer its changes. Initial keys precede all polls."""
        if not self._feeds:
            await self.__aenter__()
        exchange, fetches, is_synced = self._topology.exchange, self._fetches, self.is_synced
        exchange.check_usable()
        if self._is_ready():
            return
        for shard, feed in self._feeds.items():
            is_due = is_synced or shard in self._moved or (feed.position.listing is not None and not self._moved)
            if is_due and shard not in fetches:
                fetches[shard] = exchange.spawn(self._fetch(shard, feed))
                fetches[shard].add_done_callback(self._on_fetch_ended)
        if (oldest := self._oldest_fetched()) is None:
            self._has_fetched.clear()
            await self._has_fetched.wait()
            oldest = self._oldest_fetched()
        if oldest is None or self._is_ready() or (fetch := fetches.pop(oldest)).cancelled():
            return
        try:
            self._accept(oldest, fetch.result())
        except Unusable:
            raise
        except (DeadlineExceeded, Unavailable) as error:
            if self._timeout is not None:
                raise Unavailable(str(error)) from None
            self._unreachable.add(oldest)

    def _is_ready(self) -> bool:
        """Return whether changes are buffered, or the watch is closed."""
        return bool(self._ready) or self._is_closed

    def _oldest_fetched(self) -> Shard | None:
        """Return the shard of the oldest fetch that has ended, if there is one."""
        for shard, fetch in self._fetches.items():
            if fetch.done():
                return shard
        return None

    def _on_fetch_ended(self, fetch: asyncio.Task[Any]) -> None:
        """Wake the iteration, unless the fetch has done that itself."""
        if fetch.cancelled() or fetch.exception() or isinstance(fetch.result(), Position | None):
            self._has_fetched.set()

    def _accept(self, shard: Shard, result: Any) -> None:
        """Apply the result of `_fetch`."""
        self._unreachable.discard(shard)
        if result is None:
            self._follow_new_shards()
        elif isinstance(result, Position):
            self._moved.remove(shard)
            self._follow(self._topology, {shard: result})
        elif changes := self._feeds[shard].accept(result, self._positions):
            self._ready += changes
        else:
            self._positions[shard.start] = self._feeds[shard].position

    async def _fetch(self, shard: Shard, feed: Feed) -> Any:
        """Return the next page of `feed`, the position of a new shard, or None if `shard` has split or merged."""
        topology = self._topology
        wait_ms = wait_min_ms = int(min(WAIT_MS_MAX, max(topology.seconds / 2, 0.1) * 1000))
        if shard in self._unreachable:
            wait_ms = 0
            await asyncio.sleep(RETRY_SECONDS)
        query, seconds = feed.query(wait_ms), self._timeout or min(topology.seconds, _FAILOVER_SECONDS)
        try:
            if shard in self._moved:
                return await self._resume_in(shard, [feed.position])
            if isinstance(query, Changes):
                await asyncio.sleep(0)  # the application's requests leave first; the poll misses nothing by waiting
                group = topology.group(shard)
                page = Changes.decode_result(await topology.polls.poll(group, query, seconds, wait_min_ms / 1000))
                if page.header.term > self._terms.setdefault(shard.id, page.header.term):
                    # This query finds the new leader for later polls. Followers learn of a commit with a delay.
                    self._terms[shard.id] = page.header.term
                    group.send_query(Select(*self._span, limit=0), topology.seconds).add_done_callback(ignore_error)
            else:
                page = await topology.ask(shard, query)
                if len(parts := feed.position.parts) > 1:  # the remaining keys may all be those of other parts
                    rest = replace(part_behind(parts), listing=page.cursor)
                    page = replace(page, cursor=await self._next_listing(shard, rest))
        except ShardSplit:
            await topology.parts(shard)
            return None
        self._has_fetched.set()  # one iteration of the event loop earlier than the task's callback
        return page


@asynccontextmanager
async def starting(what: str, timeout: float | None) -> AsyncIterator[None]:
    """Limit the start of a watch or mirror to `timeout` seconds, and raise Unavailable for any timeout in it."""
    try:
        async with asyncio.timeout(timeout and timeout + _GRACE_SECONDS):
            yield
    except TimeoutError as error:
        why = str(error) or f"{what}: it didn't start within {timeout:g} s: try again, or give a longer timeout"
        raise Unavailable(why) from None
