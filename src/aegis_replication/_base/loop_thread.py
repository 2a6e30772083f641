"""An event loop in a thread of its own, on which other threads and event loops run coroutines."""

import asyncio
import concurrent.futures
import os
import socket
import sys
import threading
from _thread import LockType
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, suppress
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, Final

from aegis_replication._base.clock import system_time
from aegis_replication._base.forks import notice_fork, process_lock, used_after_fork_error
from aegis_replication._base.greenlets import greenlet_runner, threads_are_greenlets
from aegis_replication._base.handler_errors import note_interruption
from aegis_replication._base.interruptions import handles_signals
from aegis_replication._base.short_paths import running_loop
from aegis_replication._base.system.waiting import LOCK_WAIT_SECONDS, call_on_bytes
from aegis_replication.errors import AegisError, OutcomeUnknown, Unavailable, Unusable

ITEMS_PER_FETCH: Final = 256  # fetched by `iterate`, since each crossing between threads costs time
RELAY_SECONDS: Final = 0.02  # the longest that a stalled or interrupted thread can delay the calls of other threads

_is_page_over: Final = ContextVar[bool]("is_page_over")


class LoopThread:
    """An event loop that runs in a thread of its own until `stop`; a program may end without stopping it."""

    def __init__(self, name: str) -> None:
        self.loop: asyncio.AbstractEventLoop
        self._name = name
        self._pid = os.getpid()
        self._ready = threading.Event()
        self._start_error: Exception | None = None  # why the loop couldn't be created
        self._stop: asyncio.Event
        self._thread = threading.Thread()  # replaced by each start
        self._running_pid: int | None = None  # the process in which the thread runs
        self._jobs: deque[_Job[Any]] = deque()  # not started yet; at most one for each thread
        self._is_notified = False  # whether the loop is about to call `_start_jobs`
        self._wake_chain = _WakeChain()
        self._waker: socket.socket  # a byte that is sent here makes the loop call `_start_jobs`
        self._has_system_clock = False  # whether the loop's time is `system_time`, as `loop_time` assumes

    @property
    def is_alive(self) -> bool:
        """Whether the thread runs: not after `stop`, in a forked child, or while the interpreter shuts down."""
        return self._running_pid == os.getpid() and not sys.is_finalizing()

    def start(self) -> None:
        """Start the thread, and return when its loop runs. It may be started again after `stop`."""
        if sys.is_finalizing():
            raise Unusable("the interpreter is shutting down: make this call earlier, at the latest with atexit")
        self._ready.clear()
        self._start_error = None
        self._is_notified, self._wake_chain = False, _WakeChain()
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:
            raise Unavailable(
                f"can't start the thread {self._name} ({error}): raise the limit of threads (ulimit -u; systemd: "
                "TasksMax)"
            ) from error
        self._ready.wait()
        if (error_of_loop := self._start_error) is not None:
            raise Unavailable(
                f"can't start the event loop of the thread {self._name} ({error_of_loop}): close some files, or raise "
                "their limit (ulimit -n; systemd: LimitNOFILE)"
            ) from error_of_loop

    def _run(self) -> None:
        """Create the event loop, and run it until `stop`."""
        self._running_pid = os.getpid()
        with ExitStack() as sockets:
            try:
                woken, self._waker = socket.socketpair()
                for each in (woken, self._waker):
                    sockets.enter_context(each).setblocking(False)
                with greenlet_runner() if threads_are_greenlets() else asyncio.Runner() as runner:
                    runner.run(self._run_until_stopped(woken))
            except Exception as error:
                if self._ready.is_set():
                    raise
                self._start_error = error
            finally:
                self._running_pid = None
                self._ready.set()

    async def _run_until_stopped(self, woken: socket.socket) -> None:
        """Keep the event loop running until `stop`, and start the queued jobs whenever `woken` is readable."""
        self.loop = asyncio.get_running_loop()
        self._has_system_clock = type(self.loop).time is asyncio.BaseEventLoop.time
        if self._has_system_clock:
            vars(self.loop)["time"] = system_time
        call_on_bytes(woken, self._start_jobs)
        self._stop = asyncio.Event()
        self._ready.set()
        await self._stop.wait()

    def call[T](self, work: Coroutine[Any, Any, T], cancels: bool = True) -> T:
        """Run `work` on the loop, and block the calling thread until it is done.

        If the thread is interrupted, as by Ctrl-C, `cancels` decides whether the work is cancelled or continues.
        """
        if threading.current_thread() is self._thread:
            work.close()
            raise RuntimeError("this call would deadlock: call it from another thread, or use the async API")
        if not self.is_alive:
            notice_fork()
            stopped = Unusable("the background thread has stopped: open or connect again")
            # Raised through `work`, which may have sent a write from this thread, and then has another error.
            work.throw(stopped if os.getpid() == self._pid else used_after_fork_error(self._pid))
        job = _Job(work)
        try:
            self._jobs.append(job)
            self._wake_loop()
            job.wait()
            if not self._wake_chain.wake_next() and self._jobs:
                self._wake_loop()
        except BaseException as interruption:
            with suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(self._on_interrupted, job, cancels)
            note_interruption(interruption)
            raise
        try:
            return job.result()
        except OutcomeUnknown as error:
            if (settler := error.settler) is not None:  # a caller that blocks settles without `await`, too
                error.settler = lambda timeout: self.call(settler(timeout))
            raise

    def call_short[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the calling thread until it awaits `move_to_loop`, and the rest of it as `call` does."""
        if running_loop() is None and self._has_system_clock and self.is_alive:
            try:
                work.send(None)
            except StopIteration as end:
                result: T = end.value
                return result
            except Exception as error:
                if not isinstance(error, AegisError):  # the short paths raise nothing else themselves
                    note_interruption(error)
                raise
        return self.call(work)

    def _wake_loop(self) -> None:
        """Wake the loop for the queued jobs. During a relay its last thread does that, so the jobs form one batch."""
        # A signal handler's call can't rely on the flag: it may have interrupted the call that was to send the byte.
        if (not self._is_notified or handles_signals()) and not self._wake_chain.is_running:
            self._is_notified = True
            self._send_wake_byte()

    def _send_wake_byte(self) -> None:
        """Make the loop call `_start_jobs`, unless it has stopped.

        `call_soon_threadsafe` ignores every OSError while it sends its byte. That is where a pending signal is most
        likely to be handled, so a handler's TimeoutError would be lost.
        """
        try:
            self._waker.send(b"\0")
        except BlockingIOError:  # earlier bytes are still unread
            pass
        except OSError:
            if self.is_alive:
                raise

    def _start_jobs(self) -> None:
        """Start the queued jobs, each in the context of its thread."""
        self._is_notified = False  # cleared first, so that a job which this call misses notifies again
        while self._jobs:
            job = self._jobs.popleft()
            job.task = self.loop.create_task(job.work, context=job.context)
            job.task.add_done_callback(partial(self._on_done, job.done_lock), context=job.context)

    def _on_done(self, blocker: LockType, _: object) -> None:
        """Add the thread of a finished job to the relay."""
        if not self._wake_chain.done_locks:
            self.loop.call_later(RELAY_SECONDS, self._replace_wake_chain)
        self._wake_chain.add(blocker)

    def _replace_wake_chain(self) -> None:
        """Do whatever the relay has left undone, in case one of its threads has stalled, and begin a new relay."""
        relay, self._wake_chain = self._wake_chain, _WakeChain()
        relay.wake_all()
        self._start_jobs()

    def _on_interrupted(self, job: _Job[Any], cancels: bool) -> None:
        """Cancel a job, or let it finish. Its thread may have been interrupted before it queued it or woke the loop."""
        if job.task is None and job not in self._jobs:
            self._jobs.append(job)
        self._start_jobs()
        assert job.task is not None, "a queued job was not started"
        job.task.add_done_callback(lambda task: task.cancelled() or task.exception())  # nobody reads the error
        if cancels:
            job.task.cancel()

    def call_close(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, which closes something on the loop and is never cancelled; do nothing if the thread isn't alive.

        Finalizers may call this. On the loop's own thread, where the garbage collector may run them, it doesn't wait.
        """
        if not self.is_alive:
            notice_fork()
            work.close()
        elif threading.current_thread() is self._thread:
            asyncio.run_coroutine_threadsafe(work, self.loop)
        else:
            self.call(work, cancels=False)

    def call_function[T](self, function: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Call a plain function on the loop, and return its result."""

        async def there() -> T:
            return function(*args, **kwargs)

        return self.call(there())

    def iterate[T](self, items: AsyncIterator[T]) -> Iterator[T]:
        """Yield the items of an asynchronous generator, many per crossing, but none beyond the end of a page.

        If the iterator is dropped early, the event loop closes the generator, so no finalizer waits for the loop.
        """
        while True:
            taken, end = self.call(_fetch_item_batch(items))
            yield from taken
            if isinstance(end, StopAsyncIteration):
                return
            if end is not None:
                raise end

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the loop, and await its result on the caller's loop."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self.loop))

    def stop(self) -> None:
        """End the loop, and wait until it has ended."""
        if self.is_alive:
            self.loop.call_soon_threadsafe(self._stop.set)
            self._thread.join()


class _Job[T]:
    """A coroutine for which a thread waits. A plain lock costs much less than a `concurrent.futures.Future`."""

    __slots__ = ("done_lock", "context", "task", "work")

    def __init__(self, work: Coroutine[Any, Any, T]) -> None:
        self.work, self.context = work, copy_context()
        self.task: asyncio.Task[T] | None = None
        self.done_lock = threading.Lock()  # released when the task is done
        self.done_lock.acquire()

    def wait(self) -> None:
        """Block until the task is done."""
        while not self.done_lock.acquire(True, LOCK_WAIT_SECONDS):
            pass

    def result(self) -> T:
        """Return the result of the finished task, or raise its error."""
        assert self.task is not None, "a job has ended without a task"
        if self.task.cancelled():
            raise concurrent.futures.CancelledError
        return self.task.result()


class _WakeChain:
    """Wakes the threads of finished jobs one at a time: each thread wakes the next.

    Threads that are woken together block again on the GIL, which doubles the number of context switches.
    """

    __slots__ = ("_waiting", "done_locks", "is_running", "_is_abandoned")

    def __init__(self) -> None:
        self.done_locks: list[LockType] = []  # all that were added
        self._waiting: deque[LockType] = deque()
        self.is_running = False  # whether a thread was woken and hasn't called `wake_next` yet
        self._is_abandoned = False  # whether `wake_all` may have released any lock already

    def add(self, blocker: LockType) -> None:
        """Wake the thread that waits for `blocker`, after the threads that were added earlier."""
        self.done_locks.append(blocker)
        self._waiting.append(blocker)
        if not self.is_running:
            self.wake_next()

    def wake_next(self) -> bool:
        """Wake the next thread, and return whether there was one."""
        self.is_running = False  # cleared first, so that a concurrent `add` leaves no thread behind
        if not self._waiting:
            return False
        try:
            blocker = self._waiting.popleft()
        except IndexError:  # the loop has taken the last one meanwhile
            return False
        self.is_running = True
        self._release(blocker)
        return True

    def wake_all(self) -> None:
        """Wake the threads that are left, whatever the others are doing."""
        self._is_abandoned = True
        for blocker in self.done_locks:
            self._release(blocker)

    def _release(self, blocker: LockType) -> None:
        """Release `blocker` unless it is released already."""
        try:
            blocker.release()
        except RuntimeError:
            if not self._is_abandoned:  # so the error came from a signal handler
                raise


def page_items[T](items: Sequence[T]) -> Iterator[T]:
    """Yield the items of a page, and mark the last one, after which `iterate` waits until its caller needs more."""
    yield from items[:-1]
    if items:
        _is_page_over.set(True)
        yield items[-1]


async def _fetch_item_batch[T](items: AsyncIterator[T]) -> tuple[list[T], Exception | None]:
    """Return the next items of the current page, and the exception that has ended `items` after them, if any."""
    taken: list[T] = []
    _is_page_over.set(False)
    try:
        while len(taken) < ITEMS_PER_FETCH and not _is_page_over.get():
            taken.append(await anext(items))
    except Exception as end:
        return taken, end
    return taken, None


_background_thread: LoopThread | None = None


def background_thread() -> LoopThread:
    """Return the thread that all blocking callers of this process share. A forked child starts one of its own."""
    global _background_thread
    if _background_thread is not None and (_background_thread.is_alive or sys.is_finalizing()):
        return _background_thread
    with process_lock("background"):
        if _background_thread is None or not _background_thread.is_alive:
            thread = LoopThread("aegis-sync")
            thread.start()
            _background_thread = thread
        return _background_thread


class BackgroundThreadProxy(LoopThread):
    """Delegates to the `background_thread` thread of the calling process, for clients that also work after a fork."""

    def __init__(self) -> None:
        super().__init__("aegis-sync")
        background_thread()  # start it now: the first call may come from an atexit handler, which can start no thread

    def call[T](self, work: Coroutine[Any, Any, T], cancels: bool = True) -> T:
        """Run `work` on this process's thread, and block until it is done."""
        return background_thread().call(work, cancels)

    def call_short[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Begin `work` on the calling thread, and run the rest of it on this process's thread."""
        return background_thread().call_short(work)

    def call_close(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, which closes something, on this process's thread."""
        background_thread().call_close(work)
