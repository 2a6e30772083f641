"""The event loop, the threads and the flush helper of one simulated process, in virtual time.

The loop implements the part of asyncio's interface that `_server.runtime` uses, so that code runs unchanged.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from random import Random
from typing import Any, Final, cast

from aegis_replication.simulation.clock import Clock, NodeClock
from aegis_replication.simulation.disk import SimulatedDisk
from aegis_replication.storage.flush import FlushHelperError

_BLOCKED_MS_MAX: Final = 3000.0  # by the disk calls of one callback, which may be many on a slow disk
_YIELD_MS_MAX: Final = 5.0  # until a task continues after `sleep(0)`, so that turns fall between its steps


class Callback:
    """A scheduled call."""

    def __init__(self, function: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self.function, self.arguments, self.is_cancelled = function, arguments, False

    def cancel(self) -> None:
        """Prevent the call."""
        self.is_cancelled = True


class EventLoop:
    """Runs callbacks in order. A callback takes no time, except that its flushes block the loop after it returns.

    Each callback runs as `guard(function, *arguments)`. `on_idle` is called when no callback is ready any more.
    """

    def __init__(
        self,
        clock: Clock,
        own_clock: NodeClock,
        disk: SimulatedDisk,
        random: Random,
        *,
        guard: Callable[..., None],
        on_idle: Callable[[], None],
    ) -> None:
        self._clock, self._own_clock, self._disk, self._random = clock, own_clock, disk, random
        self._guard, self._on_idle = guard, on_idle
        self._ready: deque[Callback] = deque()
        self._is_awake = False  # whether a callback is running, or `_wake` is scheduled
        self._is_paused = self._is_closed = False
        self._blocked_until_ms = 0.0
        self._tasks: dict[_Task, None] = {}
        self._new_tasks: deque[_Task] = deque()
        self.readers: dict[int, Callable[[], None]] = {}  # by descriptor
        self.tasks_stalled_until_ms = 0.0  # before then, no task continues after `sleep(0)`
        self.as_asyncio = cast(asyncio.AbstractEventLoop, self)

    # --- asyncio's interface ---

    def time(self) -> float:
        """Return the seconds on the machine's clock, including the time of the running callback's flushes."""
        return (self._own_clock.now_ms + self._spent_ms * self._own_clock.rate) / 1000.0

    def call_soon(self, function: Callable[..., object], *arguments: Any, context: object = None) -> Callback:
        """Call `function` after the callbacks that are ready."""
        callback = Callback(function, arguments)
        self._ready.append(callback)
        self._schedule_wake()
        return callback

    def call_later(self, seconds: float, function: Callable[..., object], *arguments: Any) -> Callback:
        """Call `function` after `seconds` on the machine's clock."""
        callback = Callback(function, arguments)
        self._clock.at(self._own_clock.at((self.time() + seconds) * 1000.0), self._on_due, callback)
        return callback

    def create_future(self) -> asyncio.Future[Any]:
        """Return a new future of this loop."""
        return asyncio.Future(loop=self.as_asyncio)

    def create_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
        """Run `coroutine`, starting right after the current callback. So no run ends with one that never started."""
        task = _Task(self, coroutine)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        self._new_tasks.append(task)
        return task

    def run_in_executor(self, executor: object, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        """Call `function` in a simulated thread, and return the future of its result."""
        return Thread(self, lambda: function(*arguments)).result

    def add_reader(self, descriptor: int, function: Callable[[], None]) -> None:
        """Register the function that is called when `descriptor` is readable."""
        self.readers[descriptor] = function

    def remove_reader(self, descriptor: int) -> None:
        """Stop watching `descriptor`."""
        del self.readers[descriptor]

    def is_closed(self) -> bool:
        """Return whether the process has ended."""
        return self._is_closed

    def get_debug(self) -> bool:
        """Return False: futures record no tracebacks."""
        return False

    def call_exception_handler(self, context: object) -> None:
        """Ignore a future whose error was never retrieved, because its process ended first."""

    # --- the simulator's interface ---

    def suspend(self, then: Callable[..., object], *arguments: Any, duration_ms: float = 0.0) -> None:
        """Block the loop for the running callback's flushes, or for `duration_ms`. Then call `then` before all else."""
        self._blocked_until_ms = max(self._clock.now_ms, self._blocked_until_ms) + duration_ms
        self._ready.appendleft(Callback(then, arguments))

    def pause(self) -> None:
        """Run no callback until `resume`."""
        self._is_paused = True

    def resume(self) -> None:
        """Continue after `pause`."""
        self._is_paused = False
        self._schedule_wake()

    def close(self) -> None:
        """Drop all callbacks and tasks, as the end of a process does."""
        self._is_closed = True
        for task in self._tasks:
            task.coroutine.close()

    def draw_flush_seconds(self) -> float:
        """Return a random duration of one flush."""
        return self._disk.speed.flush_ms(self._random) / 1000.0

    def draw_yield_seconds(self) -> float:
        """Return a random delay for a task that has yielded to the loop."""
        stalled_ms = max(self.tasks_stalled_until_ms - self._clock.now_ms, 0.0)
        return (stalled_ms + self._random.random() * _YIELD_MS_MAX) / 1000.0

    def take_spent_seconds(self) -> float:
        """Return the time of the running callback's flushes so far, which then don't block the loop."""
        spent_ms, self._disk.spent_ms = self._spent_ms, 0.0
        return spent_ms / 1000.0

    # --- running callbacks ---

    @property
    def _spent_ms(self) -> float:
        return min(self._disk.spent_ms, _BLOCKED_MS_MAX)

    def _on_due(self, callback: Callback) -> None:
        if not callback.is_cancelled:
            self._ready.append(callback)
            if not self._is_awake:
                self._wake()

    def _schedule_wake(self) -> None:
        if self._ready and not self._is_awake:
            self._is_awake = True
            self._clock.at(self._blocked_until_ms, self._wake)

    def _wake(self) -> None:
        """Run the next callback, unless the process has ended, is paused or is blocked."""
        if self._is_closed or self._is_paused:
            self._is_awake = False
            return
        if self._clock.now_ms >= self._blocked_until_ms:
            self._is_awake = True
            self._guard(self._run, self._ready.popleft())
        self._is_awake = False
        self._schedule_wake()

    def _run(self, callback: Callback) -> None:
        """Run `callback` and the first step of the tasks that it creates, as the running loop of this thread."""
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self.as_asyncio)
        try:
            if not callback.is_cancelled:
                callback.function(*callback.arguments)
            while self._new_tasks:
                self._new_tasks.popleft().step()
        finally:
            asyncio._set_running_loop(outer)
        if self._disk.spent_ms:
            blocked_from_ms = max(self._clock.now_ms, self._blocked_until_ms)
            self._blocked_until_ms = blocked_from_ms + 1000.0 * self.take_spent_seconds()
        if not self._ready:
            self._on_idle()


class Thread:
    """A job that runs between two callbacks, after a random delay, and ends when its flushes have taken their time."""

    def __init__(self, loop: EventLoop, job: Callable[[], object]) -> None:
        self._loop, self.result = loop, loop.create_future()
        self._job: Callable[[], object] | None = job  # None once it has run
        loop.call_later(loop.draw_flush_seconds(), self._run)

    def is_alive(self) -> bool:
        """Return whether the thread still runs."""
        return not self.result.done()

    def join(self) -> None:
        """Run the job now if it hasn't run yet. Its flushes then block the loop."""
        job, self._job = self._job, None
        if job is not None:
            job()

    def _run(self) -> None:
        job, self._job = self._job, None
        if job is None:
            return
        try:
            value = job()
        except Exception as error:
            self._loop.call_later(self._loop.take_spent_seconds(), self.result.set_exception, error)
        else:
            self._loop.call_later(self._loop.take_spent_seconds(), self.result.set_result, value)


class _Task(asyncio.Future[None]):
    """A coroutine on a simulated loop. Unlike in an asyncio task, an error ends the process."""

    def __init__(self, loop: EventLoop, coroutine: Coroutine[Any, Any, None]) -> None:
        super().__init__(loop=loop.as_asyncio)
        self._event_loop, self.coroutine = loop, coroutine
        self._awaited: asyncio.Future[Any] | None = None
        self._must_cancel = False

    def cancel(self, msg: object = None) -> bool:
        """Raise CancelledError in the coroutine at its next step."""
        self._must_cancel = self._awaited is None or not self._awaited.cancel()
        return not self.done()

    def step(self, _awaited: object = None) -> None:
        """Run the coroutine until it waits or ends."""
        must_cancel, self._must_cancel, self._awaited = self._must_cancel, False, None
        try:
            self._awaited = self.coroutine.throw(asyncio.CancelledError()) if must_cancel else self.coroutine.send(None)
        except StopIteration:
            self.set_result(None)
        except asyncio.CancelledError:
            super().cancel()
        else:
            if self._awaited is None:
                self._event_loop.call_later(self._event_loop.draw_yield_seconds(), self.step)
            else:
                self._awaited.add_done_callback(self.step)


def _is_from_real_node(record: logging.LogRecord) -> bool:
    """Return False for log lines of simulated nodes, which have the trace instead."""
    return not isinstance(asyncio._get_running_loop(), EventLoop)


for _name in ("aegis.node", "aegis.storage"):
    logging.getLogger(_name).addFilter(_is_from_real_node)


class SimulatedHelper:
    """Implements `storage.flush.Helper`. A flush covers the writes before its request, and takes virtual time."""

    def __init__(self, loop: EventLoop, disk: SimulatedDisk) -> None:
        self._loop, self._disk = loop, disk
        self._number = 0  # of the last request
        self._answers: list[tuple[int, int]] = []
        self._is_dead = self.has_answered = False
        loop.call_later(loop.draw_flush_seconds(), self._notify)

    def fileno(self) -> int:
        """Return a number that identifies this helper to the event loop."""
        return id(self)

    def request_flush(self, descriptors: Sequence[int]) -> int:
        """Start a flush of these files, and return the request's number."""
        if self._is_dead:
            raise FlushHelperError("can't be reached")
        self._number += 1
        syncs = [self._disk.begin_sync(descriptor) for descriptor in descriptors]
        self._loop.call_later(self._loop.draw_flush_seconds(), self._end_flush, self._number, syncs)
        return self._number

    def read_finished_flushes(self) -> list[tuple[int, int]]:
        """Return (request number, errno or 0) for each flush that has ended since the last call."""
        if self._is_dead:
            raise FlushHelperError("has exited")
        answers, self._answers, self.has_answered = self._answers, [], True
        return answers

    def close(self) -> None:
        """End the helper. A flush in progress has no effect."""
        self._is_dead = True
        self._loop.call_soon(self._notify)

    def _end_flush(self, number: int, syncs: Sequence[tuple[int, int]]) -> None:
        if self._is_dead:
            return
        try:
            for sync in syncs:
                self._disk.end_sync(sync)
        except OSError as error:
            self._answers.append((number, error.errno or -1))
        else:
            self._answers.append((number, 0))
        self._loop.take_spent_seconds()  # the flush has had its time already
        self._notify()

    def _notify(self) -> None:
        if reader := self._loop.readers.get(self.fileno()):
            reader()
