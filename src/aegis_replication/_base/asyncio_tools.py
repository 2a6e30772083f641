"""Two things that asyncio lacks: a future whose error may stay unseen, and a hook at the end of a loop."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from typing import Any


def ignore_error(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from warning about the error of a future that nobody may await."""
    if future.done() and not future.cancelled():
        future.exception()


class AtLoopEnd:
    """Calls `callback` when `asyncio.run` shuts the running loop down, unless `cancel` was called.

    asyncio has no shutdown hook, but it closes suspended asynchronous generators. Unlike a waiting task, a generator
    isn't listed by `all_tasks` and doesn't keep its owner alive.
    """

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback: Callable[[], None] | None = callback
        self._generator = self._wait()
        with suppress(StopIteration):
            self._generator.__anext__().send(None)

    def cancel(self) -> None:
        """Remove the callback."""
        self._callback = None
        with suppress(StopIteration):
            self._generator.aclose().send(None)

    async def _wait(self) -> AsyncGenerator[None]:
        """Stay suspended until closed, then run the callback."""
        try:
            yield
        finally:
            if self._callback is not None:
                self._callback()
