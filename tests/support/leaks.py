"""Cancel an operation at a chosen await, and check that nothing is left behind."""

import asyncio
import contextlib
import gc
import os
import stat
import threading
import types
from collections.abc import AsyncIterator, Coroutine, Generator
from typing import Any

from aegis_replication._base.loop_thread import background_thread

HUNG_SECONDS = 30.0


async def cancel_at(position: int, work: Coroutine[Any, Any, Any], *, repeats: bool = False) -> "asyncio.Task[Any]":
    """Run `work` in a task, cancel it at its suspension number `position` (from 0), and return the finished task.

    With `repeats`, the next five suspensions are cancelled too, as nested timeouts would do.
    """
    suspensions = 0

    @types.coroutine
    def stepped() -> Generator[Any, None, Any]:
        nonlocal suspensions
        error = None
        while True:
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration as end:
                return end.value
            if position <= suspensions <= position + 5 * repeats:
                task.cancel()
            suspensions += 1
            try:
                error = yield awaited
            except BaseException as thrown:
                error = thrown

    async def run() -> Any:
        return await stepped()

    task = asyncio.create_task(run())
    await asyncio.wait([task])
    assert task.cancelled() == (suspensions > position), f"a cancellation was swallowed, or came unasked: {task}"
    return task


def _resources(has_node: bool) -> set[object]:
    """Return the tasks, the package's threads, and the open sockets, files and directories of this process.

    With `has_node`, threads and files are left out, since a node that keeps running opens them on demand.
    """
    found: set[object] = {*asyncio.all_tasks(), *asyncio.all_tasks(background_thread().loop)}
    found |= {thread for thread in threading.enumerate() if thread.name.startswith("aegis") and not has_node}
    for descriptor in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):  # the descriptor of the listing
            status = os.fstat(int(descriptor))
            if stat.S_ISSOCK(status.st_mode) or not has_node:
                found.add((descriptor, stat.filemode(status.st_mode), status.st_ino))
    return found


@contextlib.asynccontextmanager
async def nothing_left(*, has_node: bool = False) -> AsyncIterator[None]:
    """Fail if the block leaves a task, thread or descriptor, or if the event loop reports an unhandled error."""
    loop, unhandled = asyncio.get_running_loop(), []
    loop.set_exception_handler(lambda _, context: unhandled.append(context))
    before = _resources(has_node)
    yield
    deadline = loop.time() + HUNG_SECONDS
    while left := _resources(has_node) - before:  # threads and the other ends of connections end a moment later
        assert loop.time() < deadline, f"left behind: {left}"
        await asyncio.sleep(0.01)
        gc.collect()
    gc.collect()
    assert unhandled == []
