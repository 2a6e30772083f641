"""A writer that never pauses, for the tests of background jobs in virtual time."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

Write = Callable[[int], Awaitable[Any]]
"""Makes one write. Its argument counts the writes of all callers from 0."""


class BusyWriter:
    """The progress of the callers that `busy_writer` runs."""

    def __init__(self) -> None:
        self.writes = 0  # the acknowledged ones
        self._written = asyncio.Event()

    def on_written(self) -> None:
        """Count an acknowledged write."""
        self.writes += 1
        self._written.set()

    async def until(self, is_reached: Callable[[], object]) -> None:
        """Wait for an observed state, which is checked whenever writes have been acknowledged."""
        while not is_reached():
            self._written.clear()
            await self._written.wait()

    async def peak(self, measure: Callable[[], int], *, writes: int) -> int:
        """Return the highest value of `measure` during the next `writes` writes."""
        end, values = self.writes + writes, []
        await self.until(lambda: values.append(measure()) or self.writes >= end)
        return max(values)


@asynccontextmanager
async def busy_writer(
    write: Write, *, writes_max: int, callers: int = 4, write_ms: float = 5.0, iteration_ms: float = 0.0
) -> AsyncIterator[BusyWriter]:
    """Run `callers` tasks during the block. Each calls `write` again as soon as it has returned.

    The event loop is then never idle, so virtual time would stand still. Instead, each write moves the clock by
    `write_ms`, as if it had taken that much CPU time. With `iteration_ms`, each iteration of the loop takes time too.
    Commits are then slow enough for a leader to overlap its entries. The block begins when the load is running.

    If the block hasn't ended after `writes_max` writes, it is cancelled, and AssertionError is raised. The error of a
    write ends it too. Otherwise the writes in progress are completed, so that `writes` is exact afterwards.
    """
    writer, numbers, loop = BusyWriter(), count(), asyncio.get_running_loop()
    is_running = True

    async def keep_writing(caller: int) -> None:
        if iteration_ms:  # callers in step would share one entry, and leave the node idle while they get their replies
            await asyncio.sleep(2 * caller * iteration_ms / 1000)
        while is_running:
            number = next(numbers)
            assert number < writes_max, f"the job hasn't finished during {writes_max} writes"
            await write(number)
            loop.now += write_ms / 1000
            writer.on_written()

    async def keep_clock_running() -> None:
        while is_running and iteration_ms:
            loop.now += iteration_ms / 1000
            await asyncio.sleep(0)

    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep_clock_running())
            for caller in range(callers):
                tasks.create_task(keep_writing(caller))
            await writer.until(lambda: writer.writes >= callers)
            yield writer
            is_running = False
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def ascending_keys(db: Any, batch_keys: int, value: bytes = b"v", *, prefix: bytes = b"k", **options: Any) -> Write:
    """Return a write that puts a batch of new keys after all earlier ones. `options` are those of each put."""

    def write(number: int) -> Awaitable[Any]:
        batch = db.batch()
        for position in range(number * batch_keys, (number + 1) * batch_keys):
            batch.put(b"%s%09d" % (prefix, position), value, **options)
        return batch.commit()

    return write
