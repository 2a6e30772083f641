"""Starting a blocking database or cluster: at its first call, or at the entry of its block."""

from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from aegis_replication._base.loop_thread import BackgroundThreadProxy, LoopThread, background_thread
from aegis_replication.errors import AegisError


class Startable(Protocol):
    """An async Database or LocalCluster."""

    async def __aenter__(self) -> object: ...
    async def close(self) -> None: ...


def enter_or_close(thread: LoopThread, inner: Startable) -> None:
    """Enter the block of `inner`. If a signal handler interrupts that, close it, and wait until it is closed.

    Python calls no `__exit__` then, and the program may have no reference with which to close it. Cancelling the start
    isn't enough: it may have succeeded already, and otherwise releases the directory only some time later.
    """
    try:
        thread.call(inner.__aenter__())
    except AegisError:  # the start has failed and may be repeated, or an earlier start still runs
        raise
    except BaseException:
        thread.call_close(inner.close())
        raise


class StartingThread(BackgroundThreadProxy):
    """The thread of a database, which runs `start` before the first call.

    The database passes it on to its collections, queues, locks and proxies, so their calls start it too. Until then it
    belongs to no process, and a forked child can start it. `start` must serialize concurrent calls, and do nothing if
    the database has been started or closed. A database that `is_shared` belongs to no process afterwards either.
    """

    def __init__(self, start: Callable[[], Coroutine[Any, Any, None]], is_shared: bool = False) -> None:
        super().__init__()
        self._start, self._is_shared = start, is_shared
        self._home: LoopThread | None = None  # the thread on which the database has started

    def call[T](self, work: Coroutine[Any, Any, T], cancels: bool = True) -> T:
        """Start the database if necessary, and run `work` as `LoopThread.call` does."""
        return (self._home or self._start_before(work)).call(work, cancels)

    def call_short[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Start the database if necessary, and run `work` as `LoopThread.call_short` does."""
        return (self._home or self._start_before(work)).call_short(work)

    def call_close(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work`, which closes something, without starting the database."""
        (self._home or background_thread()).call_close(work)

    def _start_before(self, work: Coroutine[Any, Any, Any]) -> LoopThread:
        """Start the database, and return its thread. If that fails, discard `work`."""
        try:
            thread = BackgroundThreadProxy() if self._is_shared else background_thread()
            thread.call(self._start())
        except BaseException:
            work.close()
            raise
        self._home = thread
        return thread
