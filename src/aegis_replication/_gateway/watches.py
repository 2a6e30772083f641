"""etcd's Watch service: the requests and responses of one stream. The changes come from the user's feeds."""

import asyncio
from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Any, Final

from aegis_replication._gateway import statuses
from aegis_replication._gateway.backend import Backend
from aegis_replication._gateway.feeds import Inbox, Subscription, change_bytes
from aegis_replication._gateway.kv import compacted_revision, fill_key_value
from aegis_replication._gateway.requests import WRITE_BYTES_MAX, span_of
from aegis_replication._gateway.schema import Proto, Stream, pb
from aegis_replication._gateway.statuses import EtcdError
from aegis_replication.errors import Compacted, PermissionDenied
from aegis_replication.state_machine.coordination import Header, KeyChange, Select, WholeItem
from aegis_replication.state_machine.limits import INTEGER_HIGHEST
from aegis_replication.state_machine.message import Message
from aegis_replication.state_machine.txn import Txn

WATCHES_MAX: Final = 10_000
REQUEST_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limits of a stream: its watches, and the size of their requests."""

PROGRESS_INTERVAL_SECONDS: Final = 600.0
"""The interval at which a watch with `progress_notify` gets a notification, unless it had events."""

_NO_WATCH_ID: Final = -1
_PERMISSION_DENIED_REASON: Final = f"rpc error: code = PermissionDenied desc = {statuses.PERMISSION_DENIED.text}"


async def watch(backend: Backend, stream: Stream) -> None:
    """Serve Watch until the caller disconnects. The end of its requests doesn't end the stream."""
    watches = _Watches(backend, stream)
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(watches.deliver())
            tasks.create_task(watches.notify_progress())
            if stream.requires_leader:
                tasks.create_task(watches.require_leader())
            async for request in stream.requests:
                await watches.handle(request)
    finally:
        watches.close()


class _Watch(Subscription):
    """A subscription with the options of its WatchCreateRequest."""

    def __init__(self, inbox: Inbox, id: int, request: Proto, created: Header) -> None:
        start = request.start_revision or created.revision + 1
        super().__init__(inbox, span_of(request.key, request.range_end), start, created.history_id)
        self.id, self.request, self.created = id, request, created
        self.filters = frozenset(request.filters)
        self.is_quiet = True  # whether it had no events in this interval of progress notifications


class _Watches:
    """The watches of one stream. Only the holder of `_send_lock` sends responses or takes changes."""

    def __init__(self, backend: Backend, stream: Stream) -> None:
        self._backend, self._stream, self._inbox = backend, stream, Inbox()
        self._watches: dict[int, _Watch] = {}  # with those that have ended, until the caller cancels them
        self._active_watches: dict[Subscription, _Watch] = {}
        self._send_lock = asyncio.Lock()
        self._next_id = self._request_bytes = 0

    def close(self) -> None:
        """Leave all feeds."""
        for watch in self._active_watches:
            watch.close()

    # --- requests ---

    async def handle(self, request: Proto) -> None:
        """Handle a WatchRequest."""
        async with self._send_lock:
            if request.HasField("create_request"):
                await self._create(request.create_request)
            elif request.HasField("cancel_request"):
                await self._cancel(request.cancel_request.watch_id)
            elif request.HasField("progress_request"):
                await self._report_progress()

    async def _create(self, request: Proto) -> None:
        """Start a watch, or tell the caller why it can't start."""
        request.key = request.key or b"\0"
        try:
            header = (await self._read(Select(*span_of(request.key, request.range_end), limit=0))).header
            reason = self._refusal_reason(request)
        except PermissionDenied:
            header, reason = await self._header(), _PERMISSION_DENIED_REASON
        if reason:
            await self._send(header, watch_id=_NO_WATCH_ID, created=True, canceled=True, cancel_reason=reason)
            return
        watch = _Watch(self._inbox, request.watch_id or self._new_id(), request, header)
        self._watches[watch.id] = self._active_watches[watch] = watch
        self._request_bytes += request.ByteSize()
        is_compacted = watch.next_revision <= header.floor
        if not is_compacted:
            await self._backend.feeds.join(watch, header)
        await self._send(header, watch_id=watch.id, created=True)
        if is_compacted:
            await self._end(watch, is_compacted=True)

    def _refusal_reason(self, request: Proto) -> str:
        """Return why a watch can't be created, or ""."""
        if request.start_revision < 0:
            return statuses.COMPACTED.text
        if b"\0" < request.range_end <= request.key:
            return "mvcc: watcher range is empty"
        if request.watch_id and request.watch_id in self._watches:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        if len(self._watches) >= WATCHES_MAX or self._request_bytes + request.ByteSize() > REQUEST_BYTES_MAX:
            return "aegis: this stream has too many watches: cancel some, or watch a common prefix"
        return ""

    def _new_id(self) -> int:
        """Return the next id that the caller hasn't taken."""
        while self._next_id in self._watches:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    async def _cancel(self, id: int) -> None:
        """End a watch after the events that are already committed. An unknown id gets no response."""
        if watch := self._watches.pop(id, None):
            self._request_bytes -= watch.request.ByteSize()
            header = await self._catch_up([watch], pages=1)
            self._active_watches.pop(watch, None)
            watch.close()
            await self._send(header, watch_id=id, canceled=True)

    async def _report_progress(self) -> None:
        """Bring all watches to exactly the current revision, and report that revision."""
        header = await self._catch_up(list(self._active_watches.values()))
        starts = [watch.request.start_revision for watch in self._active_watches.values()]
        if starts and max(starts) <= header.revision:
            await self._send(header, watch_id=_NO_WATCH_ID)

    # --- the stream's tasks ---

    async def deliver(self) -> None:
        """Send the events of the watches that have some. They take turns, one response each."""
        inbox = self._inbox
        while await inbox.has_updates.wait():
            inbox.has_updates.clear()
            for subscription in list(inbox.ready):
                async with self._send_lock:
                    if watch := self._active_watches.get(subscription):
                        del inbox.ready[watch]
                        await self._send_next_revisions(watch, INTEGER_HIGHEST)

    async def notify_progress(self) -> None:
        """Periodically report the current revision to the quiet watches that asked for it."""
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_SECONDS)
            async with self._send_lock:
                due = [each for each in self._active_watches.values() if each.request.progress_notify and each.is_quiet]
                if due:
                    header = await self._catch_up(due)
                    for watch in due:
                        if watch in self._active_watches and watch.request.start_revision <= header.revision:
                            await self._send(header, watch_id=watch.id)
                for watch in self._active_watches.values():
                    watch.is_quiet = True

    async def require_leader(self) -> None:
        """Raise EtcdError when a feed finds no leader."""
        await self._inbox.has_outage.wait()
        raise EtcdError(statuses.NO_LEADER)

    # --- events ---

    async def _catch_up(self, watches: Sequence[_Watch], pages: float = inf) -> Header:
        """Send each watch's events up to the current revision, in at most `pages` responses. Return its header."""
        header = await self._header()
        last, feeds = header.revision, dict.fromkeys(watch.feed for watch in watches)
        await asyncio.gather(*(feed.advance_to_revision(last) for feed in feeds if feed))
        for watch in watches:
            sent = 0
            while watch in self._active_watches and watch.next_revision <= last and sent < pages:
                if watch.feed:  # it may have changed
                    await watch.feed.advance_to_revision(last)
                await self._send_next_revisions(watch, last)
                sent += 1
        return header

    async def _send_next_revisions(self, watch: _Watch, last: int) -> None:
        """Send a watch's next whole revisions up to `last`. If its feed has failed, join another, or end the watch."""
        try:
            if watch.feed is None and not watch.has_backlog:
                await self._backend.feeds.join(watch, (await self._read(Select(*watch.span, limit=0))).header)
            changes = await watch.take(self._read, last)
        except (Compacted, PermissionDenied) as error:
            await self._end(watch, is_compacted=isinstance(error, Compacted))
            return
        if watch.feed is None or watch.has_backlog:
            watch.wake()
        if changes:
            await self._send_events(watch, changes)

    async def _end(self, watch: _Watch, *, is_compacted: bool) -> None:
        """End a watch whose changes were compacted, or whose user has lost access."""
        del self._active_watches[watch]
        watch.close()
        header = await self._header()
        if is_compacted:
            await self._send(header, 0, watch_id=watch.id, canceled=True, compact_revision=header.floor + 1)
        else:
            await self._send(header, watch_id=watch.id, canceled=True, cancel_reason=_PERMISSION_DENIED_REASON)

    async def _send_events(self, watch: _Watch, changes: list[KeyChange]) -> None:
        """Send the changes that pass a watch's filters."""
        request, header, revision = watch.request, watch.created, watch.next_revision - 1
        compacted = min(compacted_revision(header), header.revision)
        response, size = pb.WatchResponse(watch_id=watch.id), 0
        previous: dict[tuple[int, bytes], WholeItem | None] = {}  # as of the revision before, also for a second change
        for change in changes:
            before = previous.setdefault((change.revision, change.key), change.before)
            if (request.NOPUT if change.after else request.NODELETE) in watch.filters:
                continue
            if request.fragment and (size := size + change_bytes(change)) > WRITE_BYTES_MAX and response.events:
                response.fragment = True
                await self._stream.send(self._backend.stamp(response, header, revision))
                response, size = pb.WatchResponse(watch_id=watch.id), change_bytes(change)
            shows_previous = request.prev_kv and change.revision > compacted
            _fill_event(response.events.add(), change, before if shows_previous else None)
        if response.events:
            watch.is_quiet = False
            await self._stream.send(self._backend.stamp(response, header, revision))

    async def _send(self, header: Header, revision: int | None = None, **fields: object) -> None:
        """Send a response without events."""
        await self._stream.send(self._backend.stamp(pb.WatchResponse(**fields), header, revision))

    # --- the cluster ---

    async def _header(self) -> Header:
        """Return the leader's current header."""
        header: Header = (await self._read(Txn(()))).header
        return header

    async def _read(self, query: Message) -> Any:
        """Ask the leader, also throughout an outage, unless the caller wants the stream to end without a leader."""
        return await self._backend.persist(partial(self._backend.read, query), self._stream.requires_leader)


def _fill_event(event: Proto, change: KeyChange, previous: WholeItem | None) -> None:
    """Copy a change into an Event message. The creation of a key has no previous item."""
    if change.after is None:
        event.type, event.kv.key, event.kv.mod_revision = event.DELETE, change.key, change.revision
    else:
        fill_key_value(event.kv, change.key, change.after)
    if previous is not None and event.kv.create_revision != change.revision:
        fill_key_value(event.prev_kv, change.key, previous)
