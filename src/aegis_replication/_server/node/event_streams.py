"""Event streams, through which a program observes a node.

Each stream has its own buffer, and the node never waits for a reader.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, Self
from weakref import WeakSet

from aegis_replication._base.ids import DATA_GROUP, FIRST_SHARD, GroupId, NodeId, Term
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

BUFFERED_EVENTS_DEFAULT: Final = 256
"""How many unread events a stream keeps by default. When one more comes, the oldest is dropped."""


class EventStream:
    """The events of one node, for one reader: read them with `async for`, or with plain `for` in another thread.

    The stream begins with the subscription. When the node stops, it ends after the buffered events. To end the
    subscription earlier, close the stream or drop the last reference to it.
    """

    def __init__(self, buffer: int, *, shards: bool = False) -> None:
        """With `shards` the stream also gets the routine events of single shards."""
        self._buffer_size, self._has_shards = buffer, shards
        self._condition = threading.Condition()  # held for a few instructions only
        self._events: deque[NodeEvent] = deque()
        self._dropped_count = 0  # events dropped since the reader was last told of any
        self._is_closed = False
        self._waiter: asyncio.Future[None] | None = None  # set while a task waits for the next event

    def push(self, events: Iterable[NodeEvent]) -> None:
        """Add events and wake the reader. If the buffer is full, the oldest events are dropped."""
        with self._condition:
            if self._is_closed:
                return
            for event in events:
                if not self._has_shards and _is_routine_shard_event(event):
                    continue
                if len(self._events) == self._buffer_size:
                    self._events.popleft()
                    self._dropped_count += 1
                self._events.append(event)
            self._wake_reader()

    def close(self) -> None:
        """Add no more events. The reader still gets those that are buffered."""
        with self._condition:
            self._is_closed = True
            self._wake_reader()

    def _wake_reader(self) -> None:
        """Let the thread or the task that waits for the next event continue. The caller holds the condition."""
        self._condition.notify_all()
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            with suppress(RuntimeError):  # the reader's loop is closed: nobody reads any more
                waiter.get_loop().call_soon_threadsafe(_wake_waiter, waiter)

    def _next_event(self) -> NodeEvent | None:
        """Remove and return the next event; None if there is none yet."""
        if self._dropped_count:
            missed, self._dropped_count = self._dropped_count, 0
            return EventsMissed(missed)
        return self._events.popleft() if self._events else None

    def __aiter__(self) -> Self:
        """Return the stream itself."""
        return self

    async def __anext__(self) -> NodeEvent:
        """Wait for the next event without blocking the event loop. Only one task may wait at a time."""
        while True:
            with self._condition:
                if (event := self._next_event()) is not None:
                    return event
                if self._is_closed:
                    raise StopAsyncIteration
                if self._waiter is not None:
                    raise InvalidArgument(
                        "another task is already waiting on this stream: subscribe once for each task"
                    )
                waiter = self._waiter = asyncio.get_running_loop().create_future()
            try:
                await waiter
            finally:
                with self._condition:
                    if self._waiter is waiter:
                        self._waiter = None

    def __iter__(self) -> Self:
        """Return the stream itself."""
        return self

    def __next__(self) -> NodeEvent:
        """Wait for the next event, and block the thread meanwhile."""
        if running_loop() is not None:
            raise InvalidArgument("this would block the event loop: use `async for`")
        with self._condition:
            while (event := self._next_event()) is None:
                if self._is_closed:
                    raise StopIteration
                self._condition.wait()
            return event


def _is_routine_shard_event(event: NodeEvent) -> bool:
    """Return whether `event` is about a shard's leader or members, or about a snapshot in a sharded cluster."""
    if isinstance(event, SnapshotMade | SnapshotInstalled):
        return event.group != DATA_GROUP
    return (
        isinstance(event, LeadershipGained | LeadershipLost | LeaderChanged | MembersChanged)
        and event.group >= FIRST_SHARD
    )


def _wake_waiter(waiter: "asyncio.Future[None]") -> None:
    """End the wait of a task for the next event."""
    if not waiter.done():
        waiter.set_result(None)


class EventStreams:
    """The event streams of one node, and the last reported leader of each group."""

    def __init__(self) -> None:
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
        self._is_closed = True
        for stream in list(self._streams):
            stream.close()
