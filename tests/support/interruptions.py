"""Raise an exception at a chosen point of the current thread, as a signal handler would, and step threads."""

import asyncio
import inspect
import os
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from queue import SimpleQueue
from types import FrameType
from typing import Any, Self
from unittest.mock import patch

import pytest

from aegis_replication._base.loop_thread import LoopThread, _Job

_RESUMABLE = inspect.CO_COROUTINE | inspect.CO_GENERATOR  # finalizers run them, and swallow exceptions

DROPS_COROUTINES = pytest.mark.filterwarnings(
    "ignore:coroutine .* was never awaited",
    # Python 3.14 fails to issue that warning if the collector runs in a frame without builtins, as in a named tuple.
    "ignore:Exception ignored while finalizing coroutine:pytest.PytestUnraisableExceptionWarning",
)
"""The mark of a test whose interruptions fall between the creation of a coroutine and its start."""


class Interrupted(BaseException):
    """The exception of a simulated signal handler."""


@contextmanager
def interrupted_at(point: int, error: type[BaseException] = Interrupted) -> Iterator[None]:
    """Raise `error` at the point with this number, if the block reaches it.

    CPython runs signal handlers when a function begins and when a C function has returned. The points are those in
    the package's own functions.
    """
    left = point

    def on_event(frame: FrameType, event: str, _: object) -> None:
        nonlocal left
        is_ours = frame.f_globals.get("__name__", "").startswith("aegis_replication.")
        if is_ours and event in ("call", "c_return") and not frame.f_code.co_flags & _RESUMABLE:
            left -= 1
            if left == -1:
                raise error

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield
    finally:
        sys.setprofile(previous)


def swallowed(call: Callable[[], object], kind: type[BaseException], prepare: Callable[[], object] = bool) -> set[str]:
    """Raise `kind` at each point of `call` in turn, and return the places from which it doesn't reach the caller.

    The points are those of `interrupted_at`, also in coroutines and in the standard library. `prepare` runs before each
    attempt.
    """
    places: set[str] = set()

    def on_event(frame: FrameType, event: str, _: object) -> None:
        nonlocal left, place
        is_start = event == "call" and not frame.f_code.co_flags & _RESUMABLE
        if (is_start or event == "c_return") and frame.f_code is not swallowed.__code__:
            left -= 1
            if left == -1 and not _is_in_finalizer(frame):
                place = f"{frame.f_code.co_qualname}, line {frame.f_lineno}"
                raise error

    point = 0
    while True:
        prepare()
        left, place, error, reached = point, "", kind("from a signal handler"), None
        previous = sys.getprofile()
        sys.setprofile(on_event)
        try:
            call()
        except BaseException as raised:
            reached = raised
        finally:
            sys.setprofile(previous)
        if place and reached is not error:
            places.add(place)
        if left >= 0:
            assert reached is None, reached
            assert point > 5, "the call has hardly any points"
            return places
        point += 1
        error.__traceback__ = None  # its frames would keep the interrupted call alive


def _is_in_finalizer(frame: FrameType | None) -> bool:
    """Return whether `frame` runs in a finalizer or a weak reference's callback, whose exceptions Python drops."""
    while frame is not None and frame.f_code.co_name not in ("__del__", "_remove", "remove"):
        frame = frame.f_back
    return frame is not None


class SteppedThreads(LoopThread):
    """The running event loop as the background thread of blocking calls. Only one thread runs at a time.

    A thread runs until it waits for a call, so a run is deterministic and may use virtual time.
    """

    def __init__(self) -> None:
        super().__init__("stepped")
        self.loop, self._running_pid = asyncio.get_running_loop(), os.getpid()
        self._paused = threading.Semaphore(0)
        self._local = threading.local()
        self._awaited: _Job[Any] | None = None
        self._patch = patch.object(_Job, "wait", lambda job: self._wait(job))

    def __enter__(self) -> Self:
        self._patch.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._patch.stop()

    async def run(self, work: Any) -> Any:
        """Return the result of the function `work` in a new thread. A cancellation raises Interrupted there."""
        result, turn = Future[Any](), SimpleQueue[bool]()
        threading.Thread(target=self._main, args=(work, result, turn), daemon=True).start()
        while self._paused.acquire() and not result.done():
            job = self._awaited
            assert job is not None
            try:
                while job.task is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.001)
                await asyncio.wait([job.task])
            except asyncio.CancelledError:
                turn.put(True)
            else:
                turn.put(False)
        return result.result()

    def _send_wake_byte(self) -> None:
        self.loop.call_soon_threadsafe(self._start_jobs)

    def _main(self, work: Callable[[], Any], result: Future[Any], turn: SimpleQueue[bool]) -> None:
        self._local.turn = turn
        try:
            result.set_result(work())
        except BaseException as error:
            result.set_exception(error)
        self._paused.release()

    def _wait(self, job: _Job[Any]) -> None:
        self._awaited = job
        self._paused.release()
        if self._local.turn.get():
            raise Interrupted
