"""Tests of log work: writes stay in order, and the node sleeps during a background flush."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest

from aegis_replication._core.replica.events import DiskSpaceChanged
from aegis_replication._server.runtime import log_work as log_work_module
from aegis_replication._server.runtime.log_work import LogWork
from aegis_replication.errors import DiskFailed
from aegis_replication.log import LogWrite
from aegis_replication.storage.backlog import Backlog
from aegis_replication.storage.base import Identity
from aegis_replication.storage.flush import Done, Flusher
from aegis_replication.storage.memory import MemoryStorage
from tests.support.storage_lab import Lab


class SlowDisk:
    """A disk whose flushes run in the background until the test ends them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.waiting: list[Done] = []
        monkeypatch.setattr(Flusher, "is_inline", property(lambda flusher: False))
        monkeypatch.setattr(Flusher, "start", lambda flusher, done: self.waiting.append(done))

    def end_flush(self, error: DiskFailed | None = None) -> None:
        self.waiting.pop(0)(error)


class FullOnce(Backlog):
    """A storage whose first write fails because the disk is full."""

    def write(self, writes: Sequence[LogWrite]) -> bool:
        self.queued_writes.append(writes)
        return False


def log_work(
    flushed: list[Sequence[LogWrite]], failed: list[BaseException], storage: MemoryStorage | None = None, **options: Any
) -> LogWork:
    storage = storage or MemoryStorage(Identity("tests", "n1", 1))
    loop = asyncio.get_running_loop()
    return LogWork(
        storage,
        loop,
        Flusher(storage, loop, stall_ms=150.0),
        quiet_ms=0.0,
        on_flushed=flushed.append,
        on_failed=failed.append,
        on_capacity=options.pop("on_capacity", lambda event: None),
        **options,
    )


async def test_no_timer_is_due_during_a_background_flush(monkeypatch: pytest.MonkeyPatch) -> None:
    """A timer would find nothing to do and be set for the past again: the loop would spin until the flush ends."""
    disk = SlowDisk(monkeypatch)
    work = log_work([], [])

    work.write([LogWrite(1, 1)])
    during = work.mark_due_at
    disk.end_flush()
    after = work.mark_due_at

    assert during == float("inf")
    assert after < float("inf")


async def test_start_flush_is_ignored_while_a_background_flush_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, lab = SlowDisk(monkeypatch), Lab()
    lab.start()
    log_work([], [], lab.storage)

    lab.storage.start_flush()
    lab.storage.start_flush()

    assert len(disk.waiting) == 1


async def test_writes_during_a_flush_are_flushed_next_and_reported_in_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disk, flushed = SlowDisk(monkeypatch), list[Any]()
    work = log_work(flushed, [])
    first, second, third = (LogWrite(1, number) for number in (1, 2, 3))

    for write in (first, second, third):
        assert work.write([write]) is False
    disk.end_flush()
    told = [*flushed]
    disk.end_flush()

    assert told == [[first]]
    assert flushed == [[first], [second, third]]


async def test_maintenance_resumes_when_a_background_flush_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, steps = SlowDisk(monkeypatch), list[MemoryStorage]()
    work = log_work([], [])
    work.write([LogWrite(1, 1)])
    await asyncio.sleep(0)
    monkeypatch.setattr(MemoryStorage, "maintain", lambda storage: steps.append(storage))

    disk.end_flush()
    await asyncio.sleep(0)

    assert len(steps) == 1


@pytest.mark.parametrize("error", [None, DiskFailed("the helper has ended")])
async def test_flush_that_ends_after_the_close_is_not_reported(
    error: DiskFailed | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, reported = SlowDisk(monkeypatch), list[Any]()
    work = log_work(reported, reported)
    work.write([LogWrite(1, 1)])

    work.close()
    disk.end_flush(error)

    assert reported == []


async def test_failed_flush_is_reported_once_as_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, flushed, failed = SlowDisk(monkeypatch), list[Any](), list[BaseException]()
    work = log_work(flushed, failed)

    work.write([LogWrite(1, 1)])
    disk.end_flush(DiskFailed("no"))

    assert flushed == []
    assert [type(error) for error in failed] == [DiskFailed]


async def test_write_that_finds_the_disk_full_reports_it_at_once() -> None:
    lab, changes = Lab(), list[Any]()
    lab.start()
    work = log_work([], [], lab.storage, on_capacity=changes.append)
    lab.disk.full = True

    assert not work.write([lab.append(1, 200, size=1000)])

    assert changes == [DiskSpaceChanged(lab.storage.room_bytes, lab.storage.stats().full)]
    work.close()


async def test_mark_that_finds_the_disk_full_reports_it_and_watches_for_space(monkeypatch: pytest.MonkeyPatch) -> None:
    changes = list[Any]()
    work = log_work([], [], on_capacity=changes.append)

    with monkeypatch.context() as full:
        full.setattr(Backlog, "write_mark", lambda backlog, durable: False)
        full.setattr(MemoryStorage, "room_bytes", 0)
        work.mark_when_quiet()
    await asyncio.sleep(0)

    assert changes == [DiskSpaceChanged(0, ""), DiskSpaceChanged(None, "")]


async def test_wait_for_disk_space_does_not_count_as_flush_latency(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise a long wait for space would cause background flushes and a warning about a busy event loop."""
    times = iter([100.0, 104.0, 104.001])
    storage = MemoryStorage(Identity("tests", "n1", 1))
    monkeypatch.setattr(log_work_module, "Backlog", FullOnce)
    measured = list[float]()
    monkeypatch.setattr(Flusher, "is_inline", property(lambda flusher: True))
    monkeypatch.setattr(Flusher, "count_inline_flush", lambda flusher, elapsed_ms: measured.append(elapsed_ms))
    work = log_work([], [], storage, clock=lambda: next(times))

    work.write([LogWrite(1, 1)])
    work._maintain()

    assert measured == [pytest.approx(1.0)]
    assert work.mark_due_at == 104.0


async def test_slow_disk_flushes_the_wal_mark_in_the_background(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, flushed, marks = SlowDisk(monkeypatch), list[Any](), list[bool]()
    storage = MemoryStorage(Identity("tests", "n1", 1))
    monkeypatch.setattr(MemoryStorage, "mark", lambda storage, *, durable: marks.append(durable))
    work = log_work(flushed, [], storage)
    work.write([LogWrite(1, 1)])
    disk.end_flush()

    work.mark_when_quiet()

    assert marks == [False]
    assert len(disk.waiting) == 1, "it is flushed beside the loop"
    work.write([LogWrite(1, 2)])
    disk.end_flush()
    disk.end_flush()
    assert flushed == [[LogWrite(1, 1)], [LogWrite(1, 2)]]


async def test_maintenance_that_waits_for_a_flush_continues_right_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Freeing a segment takes two flushes. With the delay of idle maintenance after each, the log exceeds its bound."""
    disk, lab, steps = SlowDisk(monkeypatch), Lab(), list[None]()
    lab.start()
    work = log_work([], [], lab.storage)
    for _ in range(10):  # until the steps find nothing to do, and their delay is at its maximum
        work._maintain()
    monkeypatch.setattr(type(lab.storage), "maintain", lambda storage: steps.append(storage.start_flush()))
    work._maintain()

    disk.end_flush()
    await asyncio.sleep(0)

    assert len(steps) == 2
