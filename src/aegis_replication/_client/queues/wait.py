"""One wait for the jobs of several queues, which a stop can end."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from aegis_replication._client.arguments import deadline_in
from aegis_replication._client.queues.claimer import RELEASE_SECONDS, Delivery
from aegis_replication._client.queues.job import Job
from aegis_replication._client.queues.queue import Queue

_LOOK_SECONDS: Final = 0.001  # with 0, a queue whose shard is down would hold up the others for the client's timeout
_EMPTY_SECONDS: Final = 0.25  # for which a queue that was empty is skipped, so that it doesn't slow the busy ones


class QueueWait[T]:
    """Hands one worker the jobs of several queues of a client. Queues that have jobs take turns."""

    def __init__(self, queues: Iterable[Queue[T]]) -> None:
        self.is_stopped = False
        self._queues = list(queues)  # the one that was served last is at the end
        self._empty_until: dict[Queue[T], float] = {}
        self._task: asyncio.Task[tuple[Queue[T], Job[T]] | None] | None = None  # of the current `get`

    async def get(self, owner: object, *, waits: bool) -> tuple[Queue[T], Job[T]] | None:
        """Claim a job for the task or thread `owner`, and return it with its queue. Return None after `stop`.

        With `waits`, the call outlasts any outage. Without, it tries each queue once, as `Queue.get(timeout=0)` does.
        """
        task = self._task = asyncio.create_task(self._next(owner, waits))
        if self.is_stopped:
            task.cancel()
        try:
            await asyncio.wait([task])
        finally:
            self._task = None
            task.cancel()
        if not task.cancelled():
            return task.result()
        with suppress(TimeoutError):  # the process may end now, and a job that arrived meanwhile would stay claimed
            async with asyncio.timeout(RELEASE_SECONDS):
                for queue in self._queues:
                    await queue._settings.claimer.wait_idle()
        return None

    def stop(self) -> None:
        """End the current `get` and all later ones. Any thread or signal handler may call this."""
        self.is_stopped = True
        if (task := self._task) is not None:
            task.get_loop().call_soon_threadsafe(task.cancel)

    async def _next(self, owner: object, waits: bool) -> tuple[Queue[T], Job[T]] | None:
        """Return a job of the first queue that has one. If none has, wait on all."""
        for queue in self._queues:
            if waits and self._empty_until.get(queue, 0) > deadline_in(0):
                continue
            if job := await queue._get(owner, _LOOK_SECONDS if waits else 0):
                return self._served(queue), job
            self._empty_until[queue] = deadline_in(_EMPTY_SECONDS)
        while waits:
            queue, delivery = await self._first_delivery()
            if job := await queue._accept(delivery, owner, None):
                return self._served(queue), job
        return None

    async def _first_delivery(self) -> tuple[Queue[T], Delivery]:
        """Wait until a queue delivers a job. Release those that others deliver meanwhile, without using an attempt."""
        calls = {asyncio.create_task(each._settings.claimer.get(None)): each for each in self._queues}
        try:
            await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            first = next(call for call in calls if call.done())
            queue, delivery = calls.pop(first), first.result()
            assert delivery is not None, "a wait without a timeout has returned no job"
            return queue, delivery
        finally:
            for call in calls:
                if not (call.cancel() or call.cancelled() or call.exception()) and (spare := call.result()):
                    spare.claimer.deliver([spare])

    def _served(self, queue: Queue[T]) -> Queue[T]:
        """Move `queue` behind the others, and return it."""
        self._empty_until.pop(queue, None)
        self._queues.remove(queue)
        self._queues.append(queue)
        return queue
