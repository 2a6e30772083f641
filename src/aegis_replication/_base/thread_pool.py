"""Threads for blocking work, which accept it at any time: in atexit handlers, and when no thread can be started.

The library doesn't use `ThreadPoolExecutor` or an event loop's default executor. Both refuse all work once the main
thread has returned, although other threads may serve for days, and their module can't even be imported then. When they
fail to start a thread, they raise an error but keep the work queued, so a caller can't tell whether it will run.
"""

import asyncio
import atexit
import os
import queue
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

_Jobs: TypeAlias = "queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]"  # None ends the threads

_process_by_future: dict[Future[Any], int] = {}  # the unfinished work of all pools


def run_in_thread[T](work: Callable[..., T], *arguments: Any, pool: ThreadPool | None = None) -> asyncio.Future[T]:
    """Call `work` in a thread of `pool`, or in a thread of its own, and return the future of its result."""
    # Through the event loop, so that a simulated loop can substitute its own threads.
    return asyncio.get_running_loop().run_in_executor(pool or ThreadPool(1, "aegis-work"), work, *arguments)


class ThreadPool(Executor):
    """Runs work in up to `threads_max` threads, which start on demand and end when the pool is shut down or dropped.

    Work starts in the order of its submission. If the pool has no thread and can't start one, or has been shut down,
    `submit` runs the work itself. That blocks its caller's event loop, but the work runs exactly once, and answers.
    Only one thread at a time may submit work.
    """

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        self._is_shut_down = False
        self._reset()

    def _reset(self) -> None:
        """Begin without threads or work in this process."""
        self._process = os.getpid()
        self._threads: list[threading.Thread] = []
        self._unfinished: set[Future[Any]] = set()
        self._jobs: _Jobs = queue.SimpleQueue()

    def submit[**P, T](self, work: Callable[P, T], /, *arguments: P.args, **keywords: P.kwargs) -> Future[T]:
        """Schedule a call of `work`, and return the future of its result."""
        if self._process != os.getpid():  # a forked child has none of the threads
            self._reset()
        future: Future[T] = Future()
        call = partial(work, *arguments, **keywords)
        if not self._provide_thread():
            _run(future, call)
            return future
        self._unfinished.add(future)
        future.add_done_callback(self._unfinished.discard)
        _process_by_future[future] = self._process
        future.add_done_callback(_process_by_future.pop)
        self._jobs.put((future, call))
        return future

    def _provide_thread(self) -> bool:
        """Start a thread if all are busy and the limit allows it. Return whether any thread will take new work."""
        if self._is_shut_down or sys.is_finalizing():  # no other thread runs during finalization
            return False
        if len(self._threads) <= len(self._unfinished) and len(self._threads) < self._threads_max:
            # A daemon, since an idle thread must not keep the program alive. `_finish_at_exit` waits for busy ones.
            name = f"{self._name}_{len(self._threads)}"
            thread = threading.Thread(target=_serve, args=(self._jobs,), name=name, daemon=True)
            with suppress(RuntimeError):  # the system's limit is reached
                thread.start()
                if not self._threads:
                    weakref.finalize(self, self._jobs.put, None).atexit = False
                self._threads.append(thread)
        return bool(self._threads)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the threads once they have done the queued work. With `wait`, return when they have ended."""
        self._is_shut_down = True
        for future in [*self._unfinished] if cancel_futures else ():
            future.cancel()
        self._jobs.put(None)
        for thread in self._threads if wait else ():
            thread.join()


def _serve(jobs: _Jobs) -> None:
    """Run jobs until None arrives, and pass that on to the pool's next thread."""
    while (job := jobs.get()) is not None:
        _run(*job)
        del job  # an idle thread must not keep the owner of its pool alive
    jobs.put(None)


def _run[T](future: Future[T], call: Callable[[], T]) -> None:
    """Complete `future` with the outcome of `call`, unless it has been cancelled."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(call())
        except BaseException as error:
            future.set_exception(error)
            del future, call  # the error's traceback refers to this frame, which would close a cycle


@atexit.register
def _finish_at_exit() -> None:
    """Wait for the work that is under way. The interpreter must not end while a thread is inside RocksDB."""
    wait([future for future, process in _process_by_future.copy().items() if process == os.getpid()])
