"""Helpers that make starting and closing safe under cancellation and concurrent calls."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

from aegis_replication.errors import NodeFailed, Unusable


async def run_shielded[T](work: Coroutine[Any, Any, T]) -> T:
    """Run `work` to its end and return its result. If the caller is cancelled meanwhile, raise that afterwards.

    With `asyncio.shield`, a cancelled caller would continue while `work` still holds a directory or a port.
    """
    task = asyncio.create_task(work)
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from None if task.cancelled() else task.exception()
    return task.result()


class LifecycleLock:
    """Serializes the starts and stops of an object that may be used by one event loop after another."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a start or a stop is in progress."""
        return self._lock.locked()

    def held(self) -> asyncio.Lock:
        """Return the lock of the running event loop, for `async with`."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._lock, self._loop = asyncio.Lock(), loop
        return self._lock

    async def finish(self, cleanup: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run `cleanup` with the lock held, even if the caller is cancelled while it waits for either."""
        lock = self.held()
        try:
            await lock.acquire()
        except asyncio.CancelledError:
            await run_shielded(self.finish(cleanup))
            raise
        try:
            await run_shielded(cleanup())
        finally:
            lock.release()


class JoinWait:
    """A start's wait for the cluster that its node joins. It may last for ever, so a stop ends it."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._stops: list[None] = []  # one item for each stop that waits; threads can append and pop safely
        self._current: tuple[asyncio.AbstractEventLoop, asyncio.Timeout] | None = None

    @asynccontextmanager
    async def stoppable(self) -> AsyncIterator[None]:
        """Cancel the block, and raise Unusable, if it waits during `stopping`."""
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._current = asyncio.get_running_loop(), limit
                self._end_if_stopping()
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            raise Unusable(f"node {self._node} was stopped while it waited to join its cluster") from None
        finally:
            self._current = None

    @contextmanager
    def stopping(self) -> Iterator[None]:
        """End the current wait, and any that begins during the block. Thread-safe."""
        self._stops.append(None)
        try:
            if current := self._current:
                with suppress(RuntimeError):  # its loop has ended
                    current[0].call_soon_threadsafe(self._end_if_stopping)
            yield
        finally:
            self._stops.pop()

    def _end_if_stopping(self) -> None:
        """Cancel the current wait if a stop asks for that. This runs on the wait's loop."""
        if self._stops and self._current and not self._current[1].expired():
            self._current[1].reschedule(0)


def raise_failure(failure: NodeFailed | None, error: BaseException | None) -> None:
    """Raise a node's `failure` at the end of a block, unless the block ends with an unrelated `error`.

    The node's failure cancels the calls that the block awaits. So a cancellation that was not requested for this task
    counts as related.
    """
    if failure is None:
        return
    task = asyncio.current_task()
    if error is None or (isinstance(error, asyncio.CancelledError) and task is not None and not task.cancelling()):
        raise failure
