"""The rule that keeps a job which crashes its process from taking other jobs to the dead letters.

All claims of a crashed process lapse together, so its jobs are delivered together again, and nobody knows which one is
the cause. A job whose previous claim has lapsed is a *suspect*. Its last attempt runs beside no other suspect, so only
the cause fails in that attempt too. Earlier attempts run as usual: most lapses come from a kill, and running all of
that process's jobs one at a time could take hours.

A suspect that has to wait is hidden for one visibility, and its client starts it as soon as its turn comes. If that
takes longer, or the client ends, the job is claimed again as usual.

The wait must not become a deadlock. A task or thread therefore never waits for a job whose block it has entered, and
nobody waits for one that has run for longer than ALONE_SECONDS_MAX.

A process can crash after it has claimed a suspect, and before it has handed it back. So a worker records the start of
such a last attempt with an extension, and without that record the attempt doesn't count.

The rule covers an event loop, which all blocking clients of a process share.
"""

import asyncio
from itertools import chain
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

from aegis_replication._base.short_paths import loop_time
from aegis_replication._client.queues.job import Job

ALONE_SECONDS_MAX: Final = 600.0


class Suspects:
    """The suspects that workers have been given. A job that the program has dropped doesn't count."""

    def __init__(self) -> None:
        self._in_last_attempt: WeakSet[Job[Any]] = WeakSet()
        self._in_earlier_attempt: WeakSet[Job[Any]] = WeakSet()
        self._waiting = WeakValueDictionary[int, Job[Any]]()  # by `id`; the loop's timers keep them alive

    def admit(self, job: Job[Any], owner: object) -> bool:
        """Add the `job` that the task or thread `owner` gets, and return True, unless it has to wait."""
        if self._has_rival(job, owner):
            return False
        (self._in_last_attempt if _is_last(job) else self._in_earlier_attempt).add(job)
        job._queue.dispatcher.queues.held_jobs.hidden.pop(job._key, None)
        job._on_over = self._offer_next
        self._offer_next()  # earlier attempts run side by side
        return True

    def add_waiting(self, job: Job[Any]) -> None:
        """Offer the hidden `job` to its client when its turn comes, unless its visibility has passed by then."""
        self._waiting[id(job)] = job
        job._queue.dispatcher.queues.held_jobs.hidden[job._key] = job
        asyncio.get_running_loop().call_later(job._visibility_ms / 1000, lambda: self._waiting.pop(id(job), None))
        self._offer_next()  # its rival may have ended while it was being hidden

    def _offer_next(self) -> None:
        """Offer the first waiting job that may run now."""
        for job in self._waiting.values():
            if not (job._queue.dispatcher.queues.held_jobs.is_closing or self._has_rival(job, self)):
                del self._waiting[id(job)]
                job._offer()
                return

    def _has_rival(self, job: Job[Any], owner: object) -> bool:
        """Return whether `job` must wait for a suspect that doesn't belong to `owner`."""
        rivals = chain(self._in_last_attempt, self._in_earlier_attempt if _is_last(job) else ())
        since = loop_time() - ALONE_SECONDS_MAX
        return any(each._is_held and each._owner is not owner and each._received_at > since for each in rivals)


def _is_last(job: Job[Any]) -> bool:
    """Return whether `job` is in its last attempt."""
    return job.attempt == job._queue.attempts


_BY_LOOP: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, Suspects]()


def current_suspects() -> Suspects:
    """Return the suspects of the running event loop."""
    return _BY_LOOP.setdefault(asyncio.get_running_loop(), Suspects())
