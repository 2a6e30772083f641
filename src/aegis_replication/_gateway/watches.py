"""etcd's Watch service. Each watch is a cursor into the cluster's history, so a slow reader needs no buffer."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from aegis_replication._gateway import statuses
from aegis_replication._gateway.backend import Backend
from aegis_replication._gateway.kv import compacted_revision, fill_key_value
from aegis_replication._gateway.requests import WRITE_BYTES_MAX, span_of
from aegis_replication._gateway.schema import Proto, pb
from aegis_replication._gateway.statuses import EtcdError
from aegis_replication._gateway.streams import Stream
from aegis_replication.errors import Compacted, DeadlineExceeded, PermissionDenied, Retryable
from aegis_replication.state_machine.coordination import (
    WAIT_MS_MAX,
    ChangePage,
    Changes,
    Header,
    KeyChange,
    Select,
    WholeItem,
)
from aegis_replication.state_machine.limits import INTEGER_HIGHEST

WATCHES_MAX: Final = 10_000
REQUEST_BYTES_MAX: Final = 4 * 1024 * 1024
HELD_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limits of a stream: its watches, the size of their requests, and the pages that wait to be sent."""

PROGRESS_SECONDS: Final = 600.0
"""How long a watch with `progress_notify` stays silent."""

_NO_WATCH: Final = -1
_RETRY_SECONDS: Final = 0.1
_CHANGE_OVERHEAD_BYTES: Final = 256
_DENIED: Final = f"rpc error: code = PermissionDenied desc = {statuses.PERMISSION_DENIED.text}"

Result = TypeVar("Result")


async def watch(backend: Backend, stream: Stream) -> None:
    """Serve Watch until the caller disconnects. The end of its requests doesn't end the stream."""
    async with asyncio.TaskGroup() as tasks:
        watches = _Watches(backend, stream, tasks)
        async for request in stream.requests:
            await watches.handle(request)
        await asyncio.Future()


@dataclass(slots=True)
class _Watch:
    """A watch and its cursor."""

    id: int
    request: Proto
    created: Header
    next_revision: int  # all earlier events have been sent
    sent_at: float
    is_canceled: bool = False

    def query(self, revision: int, position: int = 0, wait_ms: int = 0) -> Changes:
        """Return the query for the changes from a position on."""
        start, end = span_of(self.request.key, self.request.range_end)
        return Changes(start, end, revision, position, wait_ms, self.created.history_id)


class _Watches:
    """The watches of one stream. Only the holder of `_turn` sends responses or moves cursors."""

    def __init__(self, backend: Backend, stream: Stream, tasks: asyncio.TaskGroup) -> None:
        self._backend, self._stream, self._tasks = backend, stream, tasks
        self._watches: dict[int, tuple[_Watch, asyncio.Task[None]]] = {}
        self._turn = asyncio.Lock()
        self._now = asyncio.get_running_loop().time
        self._next_id = self._request_bytes = self._held_bytes = 0

    # --- requests ---

    async def handle(self, request: Proto) -> None:
        """Handle a WatchRequest."""
        async with self._turn:
            if request.HasField("create_request"):
                await self._create(request.create_request)
            elif request.HasField("cancel_request"):
                await self._cancel(request.cancel_request.watch_id)
            elif request.HasField("progress_request"):
                await self._report_progress()

    async def _create(self, request: Proto) -> None:
        """Start a watch, or tell the caller why it can't start."""
        request.key = request.key or b"\0"
        probe = Select(*span_of(request.key, request.range_end), limit=0)
        try:
            header, reason = (await self._retry(partial(self._backend.read, probe))).header, self._refusal(request)
        except PermissionDenied:
            header, reason = await self._header(), _DENIED
        if reason:
            await self._send(header, watch_id=_NO_WATCH, created=True, canceled=True, cancel_reason=reason)
            return
        start = request.start_revision or header.revision + 1
        watch = _Watch(request.watch_id or self._new_id(), request, header, start, self._now())
        await self._send(header, watch_id=watch.id, created=True)
        self._watches[watch.id] = watch, self._tasks.create_task(self._follow(watch))
        self._request_bytes += request.ByteSize()

    def _refusal(self, request: Proto) -> str:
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
        if id in self._watches:
            watch, task = self._watches.pop(id)
            task.cancel()
            self._request_bytes -= watch.request.ByteSize()
            header = await self._header()
            await self._advance(watch, last=header.revision)
            await self._send(header, watch_id=id, canceled=True)

    async def _report_progress(self) -> None:
        """Bring all watches to exactly the current revision, and report that revision."""
        header, watches = await self._header(), [watch for watch, _ in self._watches.values()]
        for watch in watches:
            while watch.next_revision <= header.revision and not watch.is_canceled:
                await self._advance(watch, last=header.revision)
        starts = [watch.request.start_revision for watch in watches if not watch.is_canceled]
        if starts and max(starts) <= header.revision:
            await self._send(header, watch_id=_NO_WATCH)

    # --- events ---

    async def _follow(self, watch: _Watch) -> None:
        """Poll for the changes of a watch, and send them. A page that can't be held is read again later."""
        while not watch.is_canceled:
            query, began = watch.query(watch.next_revision, wait_ms=WAIT_MS_MAX), self._now()
            page: ChangePage | None
            try:
                page = await self._retry(partial(self._backend.poll, query))
            except (Compacted, PermissionDenied):
                page = None  # the leader decides
            size = sum(map(_change_bytes, page.changes)) if page else 0
            if self._held_bytes + size > HELD_BYTES_MAX and self._turn.locked():
                page, size = None, 0
            self._held_bytes += size
            try:
                async with self._turn:
                    await self._advance(watch, page)
            finally:
                self._held_bytes -= size
                page = None
            if watch.next_revision == query.revision:  # a replica without a leader answers at once
                await asyncio.sleep(began + _RETRY_SECONDS - self._now())

    async def _advance(self, watch: _Watch, page: ChangePage | None = None, last: int = INTEGER_HIGHEST) -> None:
        """Send the next whole revisions up to `last`. Without `page`, read one from the leader."""
        if watch.is_canceled or watch.next_revision > last:
            return
        try:
            page = page or await self._read(watch.query(watch.next_revision))
            changes = page.changes
            while page.next_position and page.next_revision == watch.next_revision:
                page = await self._read(watch.query(page.next_revision, page.next_position))
                changes += page.changes
        except (Compacted, PermissionDenied) as error:
            watch.is_canceled, header = True, await self._header()
            if isinstance(error, Compacted):
                await self._send(header, 0, watch_id=watch.id, canceled=True, compact_revision=header.floor + 1)
            else:
                await self._send(header, watch_id=watch.id, canceled=True, cancel_reason=_DENIED)
            return
        first, last = watch.next_revision, min(page.next_revision - 1, last)
        watch.next_revision = max(first, last + 1)
        await self._send_events(watch, [each for each in changes if first <= each.revision <= last], page.header)

    async def _send_events(self, watch: _Watch, changes: list[KeyChange], header: Header) -> None:
        """Send the changes that pass a watch's filters, or a progress notification if one is due."""
        request, revision = watch.request, watch.next_revision - 1
        filters, compacted = set(request.filters), min(compacted_revision(watch.created), watch.created.revision)
        response, size = pb.WatchResponse(watch_id=watch.id), 0
        previous: dict[tuple[int, bytes], WholeItem | None] = {}  # as of the revision before, also for a second change
        for change in changes:
            before = previous.setdefault((change.revision, change.key), change.before)
            if (request.NOPUT if change.after else request.NODELETE) in filters:
                continue
            if request.fragment and (size := size + _change_bytes(change)) > WRITE_BYTES_MAX and response.events:
                response.fragment = True
                await self._stream.send(self._backend.stamp(response, header, revision))
                response, size = pb.WatchResponse(watch_id=watch.id), _change_bytes(change)
            shows_previous = request.prev_kv and change.revision > compacted
            _fill_event(response.events.add(), change, before if shows_previous else None)
        is_due = request.progress_notify and self._now() - watch.sent_at >= PROGRESS_SECONDS
        if response.events or (is_due and revision == header.revision):
            await self._stream.send(self._backend.stamp(response, header, revision))
            watch.sent_at = self._now()

    async def _send(self, header: Header, revision: int | None = None, **fields: object) -> None:
        """Send a response without events."""
        await self._stream.send(self._backend.stamp(pb.WatchResponse(**fields), header, revision))

    # --- the cluster ---

    async def _header(self) -> Header:
        """Return the leader's current header."""
        return await self._retry(self._backend.header)

    async def _read(self, query: Changes) -> ChangePage:
        """Return a page of changes from the leader."""
        page: ChangePage = await self._retry(partial(self._backend.read, query))
        return page

    async def _retry(self, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Repeat a read throughout an outage, unless the caller wants the stream to end without a leader."""
        while True:
            try:
                return await attempt()
            except (Retryable, DeadlineExceeded):
                if self._stream.requires_leader:
                    raise EtcdError(statuses.NO_LEADER) from None
            await asyncio.sleep(_RETRY_SECONDS)


def _fill_event(event: Proto, change: KeyChange, previous: WholeItem | None) -> None:
    """Copy a change into an Event message. The creation of a key has no previous item."""
    if change.after is None:
        event.type, event.kv.key, event.kv.mod_revision = event.DELETE, change.key, change.revision
    else:
        fill_key_value(event.kv, change.key, change.after)
    if previous is not None and event.kv.create_revision != change.revision:
        fill_key_value(event.prev_kv, change.key, previous)


def _change_bytes(change: KeyChange) -> int:
    """Return an upper bound on the size of a change's event."""
    values = sum(len(item.value) for item in (change.before, change.after) if item is not None)
    return _CHANGE_OVERHEAD_BYTES + 2 * len(change.key) + values
