"""The jobs that a client is running, and the writes with which it ends them.

The write that ends a block belongs to the client, so no cancellation of the worker can cut it short. This module lies
outside `queues`, because a client imports that package only when it uses a queue.
"""

import asyncio
import atexit
import os
from contextlib import suppress
from typing import Any, Final
from weakref import WeakSet, WeakValueDictionary


class HeldJobs:
    """The jobs of one client that are in a block, or whose block has ended without an answer from the cluster."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, Any] = {}  # each is a Job
        self.hidden = WeakValueDictionary[bytes, Any]()  # the jobs that wait for their turn in this client
        self.is_closing = False
        self._seconds = 0.0  # for which the client's end waits for `_writes`
        self._writes: set[asyncio.Task[None]] = set()
        self._process = os.getpid()

    def add_write(self, task: asyncio.Task[None], seconds: float) -> None:
        """Make the client's end wait up to `seconds` for `task`, which ends or returns a job."""
        self._seconds = seconds
        _ALL.add(self)
        self._writes.add(task)
        task.add_done_callback(self._writes.discard)

    def begin_closing(self) -> None:
        """Start the last write of each job."""
        self.is_closing = True
        for job in [*self.by_key.values()]:
            job._on_client_closing()
        for job in [*self.hidden.values()]:
            job._release_later()

    async def wait(self) -> None:
        """Wait until all writes are answered, or the client's timeout has passed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._seconds):
                while self._writes:
                    await asyncio.wait(self._writes)

    def wait_at_exit(self) -> None:
        """Wait for the writes so far if the client's event loop still runs, as the one of blocking clients does."""
        if self._process == os.getpid() and (writes := [*self._writes]) and (loop := writes[0].get_loop()).is_running():
            with suppress(TimeoutError):
                asyncio.run_coroutine_threadsafe(asyncio.wait(writes), loop).result(self._seconds)


_ALL: Final = WeakSet[HeldJobs]()


@atexit.register
def _wait_at_exit() -> None:
    """Let the clients that the program hasn't closed end their jobs."""
    for held in [*_ALL]:
        held.wait_at_exit()
