"""Tests of event streams: each event arrives once and in order, and a reader never blocks the node."""

import asyncio
import gc
import threading
from weakref import ref

import pytest

from aegis_replication._core.replica.effects import RoleChanged
from aegis_replication._server.node.event_streams import EventStreams
from aegis_replication.errors import InvalidArgument
from aegis_replication.events import (
    DiskFilled,
    DiskHasRoom,
    EventsMissed,
    LeaderChanged,
    LeadershipGained,
    LeadershipLost,
)

FULL, FREED = DiskFilled("no space"), DiskHasRoom()


async def test_subscriber_gets_all_later_events_in_order() -> None:
    streams = EventStreams()
    streams.tell([FREED])
    early = streams.subscribe(10)
    streams.tell([FULL])
    late = streams.subscribe(10)
    streams.tell([FREED])
    streams.close()

    assert [event async for event in early] == [FULL, FREED]
    assert [event async for event in late] == [FREED]
    assert [event async for event in streams.subscribe(10)] == []


async def test_closed_stream_keeps_its_buffered_events_and_gets_no_more() -> None:
    streams = EventStreams()
    stream = streams.subscribe(10)
    streams.tell([FULL])

    stream.close()
    streams.tell([FREED])

    assert [event async for event in stream] == [FULL]


async def test_slow_subscriber_gets_events_missed_in_place_of_the_oldest_events() -> None:
    streams = EventStreams()
    slow = streams.subscribe(3)
    events = [DiskFilled(str(number)) for number in range(10)]

    streams.tell(events[:9])
    first = await anext(slow)
    streams.tell(events[9:])
    streams.close()

    assert first == EventsMissed(6)
    assert [event async for event in slow] == events[6:]  # the reader had taken the event that ended the gap


async def test_waiting_subscriber_wakes_on_event_and_on_close() -> None:
    streams = EventStreams()
    stream = streams.subscribe(3)

    waiting = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    streams.tell([FULL])
    async with asyncio.timeout(60):
        first = await waiting
    waiting = asyncio.ensure_future(anext(stream, None))
    await asyncio.sleep(0)
    streams.close()
    async with asyncio.timeout(60):
        last = await waiting

    assert (first, last) == (FULL, None)


async def test_cancelled_wait_loses_no_event() -> None:
    streams = EventStreams()
    stream = streams.subscribe(3)
    waiting = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    waiting.cancel()
    await asyncio.gather(waiting, return_exceptions=True)

    streams.tell([FULL])

    assert await anext(stream) == FULL


def test_stream_supports_blocking_iteration_in_a_thread() -> None:
    streams = EventStreams()
    stream = streams.subscribe(3)
    got: list[object] = []
    reader = threading.Thread(target=lambda: got.extend(stream))
    reader.start()

    streams.tell([FULL, FREED])
    streams.close()
    reader.join(60)

    assert got == [FULL, FREED]


async def test_stream_rejects_blocking_iteration_on_a_loop_and_concurrent_readers() -> None:
    stream = EventStreams().subscribe(3)

    with pytest.raises(InvalidArgument, match="use `async for`"):
        next(stream)
    waiting = asyncio.ensure_future(anext(stream))
    await asyncio.sleep(0)
    with pytest.raises(InvalidArgument, match="subscribe once for each"):
        await anext(stream)
    waiting.cancel()


@pytest.mark.parametrize("buffer", [0, -1, True, 1.5, "10"])
def test_subscribe_rejects_invalid_buffer_size(buffer: int) -> None:
    with pytest.raises(InvalidArgument, match=r"buffer = .*: give a number of events, such as 256"):
        EventStreams().subscribe(buffer)


def test_unreferenced_stream_is_garbage_collected() -> None:
    streams = EventStreams()
    stream = ref(streams.subscribe(3))

    gc.collect()

    assert stream() is None
    streams.tell([FULL])


def test_role_changes_become_leadership_events() -> None:
    streams = EventStreams()
    stream = streams.subscribe(20)

    for term, role, leader in (
        (1, "follower", "a"),
        (1, "pre-candidate", "a"),
        (2, "candidate", None),
        (2, "leader", "b"),
        (3, "follower", None),
        (3, "follower", "c"),
        (4, "leader", "b"),
        (5, "leader", "b"),
    ):
        streams.on_role_changed(RoleChanged(1, term, role, leader, f"why {term}"))
    streams.close()

    assert list(stream) == [
        LeaderChanged(1, 1, "a"),
        LeaderChanged(1, 2, None),
        LeaderChanged(1, 2, "b"),
        LeadershipGained(1, 2),
        LeadershipLost(1, 2, "why 3"),
        LeaderChanged(1, 3, None),
        LeaderChanged(1, 3, "c"),
        LeaderChanged(1, 4, "b"),
        LeadershipGained(1, 4),
        LeadershipLost(1, 4, "why 5"),
        LeadershipGained(1, 5),
    ]
