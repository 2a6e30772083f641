"""Tests of when the flush note is written: after recycling, and between the writes to a slow disk."""

import asyncio
from unittest.mock import Mock

import pytest

from aegis_replication._server.runtime.log_work import LogWork
from aegis_replication.errors import CorruptRecord, DiskFull
from aegis_replication.storage.flush import Flusher
from tests.support.storage_lab import Lab


@pytest.fixture
def recycled() -> Lab:
    """A log whose last write was carried forward before it got a note."""
    lab = Lab()
    lab.start()
    lab.write(lab.append(1, 4))
    lab.storage.retire_segments()
    while lab.storage.maintain():
        pass
    return lab


def test_log_continues_after_its_last_write_was_recycled(recycled: Lab) -> None:
    recycled.storage.mark()
    recycled.write(recycled.append(4, 5))
    recycled.storage.close()

    assert recycled.start()[1].entries == list(recycled.entries(1, 5))


def test_lost_page_of_carried_records_is_refused(recycled: Lab) -> None:
    recycled.storage.close()
    recycled.overwrite(recycled.segment_path(2), 4096, bytes(4096))

    with pytest.raises(CorruptRecord):
        recycled.start()


@pytest.mark.parametrize("flush_ms", [4, 10, 30])
async def test_notes_share_the_background_flushes_of_consecutive_writes(flush_ms: int) -> None:
    lab, flusher, clock = Lab(), Mock(Flusher, is_inline=False), Mock(return_value=0.0)
    lab.start()
    callbacks = {"on_flushed": Mock(), "on_failed": Mock(), "on_capacity": Mock()}
    work = LogWork(lab.storage, asyncio.get_running_loop(), flusher, quiet_ms=50.0, clock=clock, **callbacks)
    flushes = 0

    for index in range(1, 31):
        work.write([lab.append(index, index + 1)])
        while flushes < flusher.start.call_count:
            flushes += 1
            clock.return_value += flush_ms / 1000
            lab.storage.flush()
            flusher.start.call_args.args[0](None)
    work.close()

    assert flushes == 30
    assert any(lab.read(lab.segment_path(1))[512:524])


async def test_mark_after_a_very_slow_flush_waits_one_interval_for_the_next_write() -> None:
    lab, flusher, clock = Lab(), Mock(Flusher, is_inline=False), Mock(return_value=0.0)
    lab.start()
    callbacks = {"on_flushed": Mock(), "on_failed": Mock(), "on_capacity": Mock()}
    work = LogWork(lab.storage, asyncio.get_running_loop(), flusher, quiet_ms=50.0, clock=clock, **callbacks)
    work.write([lab.append(1, 2)])

    clock.return_value = 3.0
    lab.storage.flush()
    flusher.start.call_args.args[0](None)
    work.close()

    assert (flusher.start.call_count, work.mark_due_at) == (1, pytest.approx(3.05))
    assert any(lab.read(lab.segment_path(1))[512:524])


async def test_flush_without_a_helper_succeeds_while_a_record_waits_for_space() -> None:
    lab, loop = Lab(), asyncio.get_running_loop()
    lab.start()
    lab.storage.write([lab.append(1, 3)], durable=False)
    lab.disk.full = lab.disk.full_in_place = True
    with pytest.raises(DiskFull):
        lab.storage.write([lab.append(3, 4)], durable=False)
    ended = loop.create_future()

    Flusher(lab.storage, loop, stall_ms=100.0).start(ended.set_result)
    await asyncio.sleep(0)

    assert ended.result() is None
    lab.disk.full = lab.disk.full_in_place = False
    lab.lose_power()
    assert lab.start()[1].entries[:2] == list(lab.entries(1, 3))
