"""`with` blocks that release what they hold even if a signal handler or gevent raises an exception in their thread.

No `try` can catch an exception that is raised at the first instruction of `__exit__`. But a `with` statement has the
only reference to its bound `__exit__`, so the end of that object shows that the statement is over.
"""

import asyncio
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from types import FrameType
from typing import Any, Final, TypeVar, cast

from aegis_replication._base.loop_thread import LoopThread

T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., None])

CHECK_SECONDS: Final = 0.25

_last_lookup: Final = threading.local()  # a `with` statement looks up `__exit__` just before it calls `__enter__`


def tracked(method: Method) -> Method:
    """Decorate an `__exit__` method, so that `Block` can tell when its `with` statement is over."""
    return cast(Method, _TrackedExit(method))


class _TrackedExit:
    """A method that remembers where it was last bound."""

    def __init__(self, method: Callable[..., None]) -> None:
        self._method = method

    def __get__(self, manager: object, kind: object = None) -> Callable[..., None]:
        if manager is None:
            return self._method
        bound = partial(self._method, manager)  # unlike a bound method, it lives until the call has returned
        _last_lookup.found = _place(manager, sys._getframe(1)), weakref.ref(bound)
        return bound


class Block:
    """One execution of a block of `manager`, which is entered in `frame`."""

    def __init__(self, manager: object, frame: FrameType) -> None:
        place, bound = vars(_last_lookup).pop("found", (None, None))
        self._exit = bound if place == _place(manager, frame) and bound() is not None else None
        self._entering: asyncio.Task[Any] | None = None
        self._is_entered = False

    def is_over(self) -> bool:
        """Return whether the `with` statement has ended. Always false if the program has called `__enter__` itself."""
        return self._exit is not None and self._exit() is None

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
        if self._exit is not None:
            asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check, release)
        return result

    async def _undo(self, release: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Wait until the cancelled acquisition has cleaned up, or release it if it had succeeded."""
        if self._entering is not None:
            await asyncio.wait([self._entering])
        if self._is_entered:
            await release()

    def _check(self, release: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Call `release` if the statement is over; otherwise look again later."""
        if self.is_over():
            self._entering = asyncio.create_task(_release_last(release))
        else:
            asyncio.get_running_loop().call_later(CHECK_SECONDS, self._check, release)


async def _release_last(release: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Call `release` after the work that an interrupted `__exit__` has queued."""
    await asyncio.sleep(0)
    await release()


def _place(manager: object, frame: FrameType) -> tuple[int, int, int]:
    """Return what identifies the statement that `frame` is executing with `manager`."""
    return id(manager), id(frame), frame.f_lineno
