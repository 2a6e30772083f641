"""The entry of a blocking `with` block, which a signal handler or gevent may interrupt while it waits.

As with Python's own locks, nothing covers the instants between `__enter__` and the block, and between the block and the
work of `__exit__`. An exception there leaves the resource held until the client closes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from aegis_replication._base.loop_thread import LoopThread


def enter_block[T](
    thread: LoopThread, acquire: Callable[[], Awaitable[T]], release: Callable[[], Awaitable[None]]
) -> T:
    """Return the result of `acquire`. If the caller is interrupted although that succeeds, call `release`."""
    entering: asyncio.Task[Any] | None = None
    is_entered = False

    async def enter() -> T:
        nonlocal entering, is_entered
        entering = asyncio.current_task()
        result = await acquire()
        is_entered = True
        return result

    async def undo() -> None:
        if entering is not None:
            await asyncio.wait([entering])  # a cancelled acquisition cleans up by itself
        if is_entered:
            await release()

    try:
        return thread.call(enter())
    except BaseException:
        thread.call_close(undo())
        raise
