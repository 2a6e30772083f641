"""`with` blocks that release what they hold even if a signal handler or gevent raises an exception in their thread.

No `try` can catch an exception that is raised at the first instruction of `__exit__`, so the event loop checks whether
the `with` statement is over. A finalizer would need no timer, but it could run in any thread, in a forked child or at
the interpreter's exit, and Python drops an exception that a signal handler raises in it.

An explicit call of `__enter__` or `__exit__` has no statement to check, so its caller must handle such exceptions.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, TypeVar

from aegis_replication._base.loop_thread import LoopThread
from aegis_replication._client.coordination.statements import Statement

T = TypeVar("T")

CHECK_SECONDS: Final = 0.25


class Block(Statement):
    """One execution of a block of `manager`."""

    def __init__(self, manager: object) -> None:
        super().__init__(manager)
        self._entering: asyncio.Task[Any] | None = None
        self._is_entered = False

    def enter(
        self, thread: LoopThread, acquire: Callable[[], Awaitable[T]], release: Callable[[], Coroutine[Any, Any, None]]
    ) -> T:
        """Return the result of `acquire`. If the block is not reached, or not left properly, `release` is called.

        `release` must do nothing if the block has been left.
        """
        try:
            return thread.call(self._enter(acquire, release))
        except BaseException:
            thread.call_close(self._undo(release))
            raise

    async def _enter(self, acquire: Callable[[], Awaitable[T]], release: Callable[[], Coroutine[Any, Any, None]]) -> T:
        """Run `acquire`, and begin to look for the end of the statement."""
        self._entering = asyncio.current_task()
        result = await acquire()
        self._is_entered = True
        if self.is_pending:
            asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check, release)
        return result

    async def _undo(self, release: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Wait until the cancelled acquisition has cleaned up, or release it if it had succeeded."""
        if self._entering is not None:
            await asyncio.wait([self._entering])
        if self._is_entered:
            await release()

    def _check(self, release: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Call `release` if the statement is over, and look again later if it is pending."""
        if self.is_pending:
            asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check, release)
        elif self.is_over:
            self._entering = asyncio.create_task(_release_last(release))


async def _release_last(release: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Call `release` after the work that an interrupted `__exit__` has queued."""
    await asyncio.sleep(0)
    await release()
