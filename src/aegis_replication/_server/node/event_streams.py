"""Event streams, through which a program observes a node.

Each stream has its own buffer, and the node never waits for a reader. It doesn't even share a lock with one: a signal
handler can suspend a reader at any point, and its exception can leave a lock held. The two sides share only a deque and
a set, whose operations are atomic.
"""

import asyncio
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Self
from weakref import WeakSet

from aegis_replication._base.forks import require_own
from aegis_replication._base.ids import DATA_GROUP, FIRST_SHARD, GroupId, NodeId, Term
from aegis_replication._base.options import BUFFERED_EVENTS_DEFAULT as BUFFERED_EVENTS_DEFAULT
from aegis_replication._base.short_paths import running_loop
from aegis_replication._core.replica.effects import RoleChanged
from aegis_replication.errors import InvalidArgument
from aegis_replication.events import (
    EventsMissed,
    LeaderChanged,
    LeadershipGained,
    LeadershipLost,
    MembersChanged,
    NodeEvent,
    SnapshotInstalled,
    SnapshotMade,
)


class EventStream:
    """The events of one node, for one reader: read them with `async for`, or with plain `for` in another thread.

    The stream begins with the subscription. When the node stops, it ends after the buffered events. To end the
    subscription earlier, close the stream or drop the last reference to it.
    """

    def __init__(self, buffer: int, *, shards: bool = False) -> None:
        """With `shards` the stream also gets the routine events of single shards."""
        self._has_shards = shards
        self._process = os.getpid()
        self._is_closed = False
        self._wakers: set[Callable[[], object]] = set()  # one for each thread or task that is reading
        # Events are numbered, so the reader can tell from a gap how many were dropped.
        self._events: deque[tuple[int, NodeEvent]] = deque(maxlen=min(buffer, sys.maxsize))
        self._pushed_count = 0

        # Only readers use these.
        self._reader_lock = threading.RLock()
        self._next_number = 0
        self._taken: tuple[int, NodeEvent] | None = None  # out of the buffer, but not delivered yet
        self._is_awaited = False

    def push(self, events: Iterable[NodeEvent]) -> None:
        """Add events and wake the reader. If the buffer is full, the oldest events are dropped."""
        if self._is_closed:
            return
        for event in events:
            if self._has_shards or not _is_routine_shard_event(event):
                self._events.append((self._pushed_count, event))
                self._pushed_count += 1
        self._wake_readers()

    def close(self) -> None:
        """Add no more events. The reader still gets those that are buffered."""
        self._is_closed = True
        self._wake_readers()

    def _wake_readers(self) -> None:
        """Let the threads or the task that wait for the next event continue."""
        for wake in self._wakers.copy():
            with suppress(RuntimeError):  # the thread has been woken already, or the task's loop is closed
                wake()

    def _next_event(self, end: type[Exception]) -> NodeEvent | None:
        """Remove and return the next event; None if there is none yet. Raises `end` if there will be none."""
        require_own(self._process, "event stream")
        is_closed = self._is_closed  # read first, because the node may add its last events and close meanwhile
        with self._reader_lock:
            if self._taken is None and self._events:
                self._taken = self._events.popleft()
            if self._taken is not None:
                number, event = self._taken
                if missed := number - self._next_number:
                    self._next_number = number
                    return EventsMissed(missed)
                self._taken = None
                self._next_number = number + 1
                return event
        if is_closed:
            raise end
        return None

    def __aiter__(self) -> Self:
        """Return the stream itself."""
        return self

    async def __anext__(self) -> NodeEvent:
        """Wait for the next event without blocking the event loop. Only one task may wait at a time."""
        require_own(self._process, "event stream")
        if self._is_awaited:
            raise InvalidArgument("another task is already waiting on this stream: subscribe once for each task")
        pushed = asyncio.Event()
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, pushed.set)
        try:
            self._is_awaited = True
            self._wakers.add(wake)
            while (event := self._next_event(StopAsyncIteration)) is None:
                await pushed.wait()
                pushed.clear()
            return event
        finally:
            self._is_awaited = False
            self._wakers.discard(wake)

    def __iter__(self) -> Self:
        """Return the stream itself."""
        return self

    def __next__(self) -> NodeEvent:
        """Wait for the next event, and block the thread meanwhile."""
        if running_loop() is not None:
            raise InvalidArgument("this would block the event loop: use `async for`")
        pushed = threading.Lock()  # released by each push; a `threading.Event` would share a lock with the node
        pushed.acquire()
        wake = pushed.release
        try:
            self._wakers.add(wake)
            while (event := self._next_event(StopIteration)) is None:
                pushed.acquire()
            return event
        finally:
            self._wakers.discard(wake)


def _is_routine_shard_event(event: NodeEvent) -> bool:
    """Return whether `event` is about a shard's leader or members, or about a snapshot in a sharded cluster."""
    if isinstance(event, SnapshotMade | SnapshotInstalled):
        return event.group != DATA_GROUP
    return (
        isinstance(event, LeadershipGained | LeadershipLost | LeaderChanged | MembersChanged)
        and event.group >= FIRST_SHARD
    )


class EventStreams:
    """The event streams of one node, and the last reported leader of each group."""

    def __init__(self) -> None:
        self.is_kept_open = False  # while the node restarts by itself, which its readers shouldn't notice
        self._streams: WeakSet[EventStream] = WeakSet()
        # By group: the term in which this node leads (0 while it doesn't), and the leader that it knows.
        self._leaders: dict[GroupId, tuple[Term, NodeId | None]] = {}
        self._is_closed = False

    def subscribe(self, buffer: int, *, shards: bool = False) -> EventStream:
        """Return a stream of the events from now on. Raises InvalidArgument if `buffer` isn't a positive number."""
        if type(buffer) is not int or buffer < 1:
            raise InvalidArgument(f"buffer = {buffer!r}: give a number of events, such as {BUFFERED_EVENTS_DEFAULT}")
        stream = EventStream(buffer, shards=shards)
        if self._is_closed:
            stream.close()
        self._streams.add(stream)
        return stream

    def tell(self, events: Iterable[NodeEvent]) -> None:
        """Add events to all streams."""
        for stream in list(self._streams):
            stream.push(events)

    def on_role_changed(self, change: RoleChanged) -> None:
        """Add the events that follow from a change of this node's role in a group: up to three, or none."""
        former_term, former_leader = self._leaders.get(change.group, (0, None))
        term = change.term if change.role == "leader" else 0
        self._leaders[change.group] = (term, change.leader)
        events: list[NodeEvent] = []
        if former_term and term != former_term:
            events.append(LeadershipLost(change.group, former_term, change.why))
        if change.leader != former_leader:
            events.append(LeaderChanged(change.group, change.term, change.leader))
        if term and term != former_term:
            events.append(LeadershipGained(change.group, term))
        if events:
            self.tell(events)

    def forget(self, shard: GroupId) -> None:
        """Forget who leads a shard that has left this node."""
        self._leaders.pop(shard, None)

    def close(self) -> None:
        """Close all streams, because the node has stopped. A stream that is made later ends at once."""
        if self.is_kept_open:
            return
        self._is_closed = True
        for stream in list(self._streams):
            stream.close()
