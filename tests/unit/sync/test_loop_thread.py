"""Blocking calls return their own results, and a stalled or interrupted thread blocks no other thread."""

import asyncio
import concurrent.futures
import errno
import threading
from collections.abc import Iterator
from contextvars import ContextVar

import pytest

from aegis_replication._base import loop_thread
from aegis_replication._base.loop_thread import LoopThread
from aegis_replication.errors import Unavailable

HUNG_SECONDS = 60


@pytest.fixture
def thread() -> Iterator[LoopThread]:
    thread = LoopThread("test")
    thread.start()
    yield thread
    thread.stop()


def test_concurrent_calls_complete_without_the_fallback_timer(thread, monkeypatch):
    monkeypatch.setattr(loop_thread, "RELAY_SECONDS", 10 * HUNG_SECONDS)

    def echo(first):
        return [thread.call(asyncio.sleep(0, number)) for number in range(first, first + 50)]

    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        parts = list(pool.map(echo, range(0, 800, 50), timeout=HUNG_SECONDS))

    assert [number for part in parts for number in part] == list(range(800))


def test_call_runs_in_the_context_of_its_thread(thread):
    variable = ContextVar("variable")
    variable.set("mine")

    assert thread.call_function(variable.get) == "mine"


def test_interrupt_cancels_the_call_and_later_calls_work(thread, monkeypatch):
    started, cancelled = threading.Event(), threading.Event()

    async def forever():
        try:
            started.set()
            await asyncio.Future()
        finally:
            cancelled.set()

    def interrupt(job):
        assert started.wait(HUNG_SECONDS)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(loop_thread._Job, "wait", interrupt)
        with pytest.raises(KeyboardInterrupt):
            thread.call(forever())

    assert cancelled.wait(HUNG_SECONDS)
    assert [thread.call(asyncio.sleep(0, number)) for number in range(3)] == [0, 1, 2]


def test_signal_handler_can_make_a_call_during_another_blocking_call(thread, monkeypatch):
    wait, handled = loop_thread._Job.wait, []

    def wait_and_handle(job):
        wait(job)
        monkeypatch.undo()
        handled.append(thread.call(asyncio.sleep(0, "inner")))

    monkeypatch.setattr(loop_thread._Job, "wait", wait_and_handle)

    assert (thread.call(asyncio.sleep(0, "outer")), handled) == ("outer", ["inner"])


def test_stopping_the_loop_cancels_pending_calls(thread):
    arrived = threading.Semaphore(0)

    async def forever():
        arrived.release()
        await asyncio.Future()

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(thread.call, forever()) for _ in range(4)]
        assert all(arrived.acquire(timeout=HUNG_SECONDS) for _ in calls)
        thread.stop()

        assert {type(call.exception(HUNG_SECONDS)) for call in calls} == {concurrent.futures.CancelledError}


def test_start_without_descriptors_raises_unavailable(monkeypatch):
    def refuse():
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr(loop_thread.socket, "socketpair", refuse)

    with pytest.raises(Unavailable, match="ulimit -n"):
        LoopThread("test").start()
