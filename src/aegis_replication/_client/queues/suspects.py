"""The rule that keeps a job which crashes its process from taking other jobs to the dead letters.

All claims of a crashed process lapse together, so its jobs are delivered together again, and nobody knows which one is
the cause. A job whose previous claim has lapsed is a *suspect*. Its last attempt runs beside no other suspect, so only
the cause fails in that attempt too. Earlier attempts run as usual: most lapses come from a kill, and running all of
that process's jobs one at a time could take hours.

The wait must not become a deadlock. A task or thread therefore never waits for a job whose block it has entered, and
nobody waits for one that has run for longer than ALONE_SECONDS_MAX.

A process can crash after it has claimed a suspect, and before it has handed it back. So a worker records the start of
such a last attempt with an extension, and without that record the attempt doesn't count.

The rule covers an event loop, which all blocking clients of a process share.
"""

import asyncio
from itertools import chain
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from aegis_replication._base.short_paths import loop_time
from aegis_replication._client.queues.job import Job

ALONE_SECONDS_MAX: Final = 600.0


class Suspects:
    """The suspects that workers have been given. A job that the program has dropped doesn't count."""

    def __init__(self) -> None:
        self._in_last_attempt: WeakSet[Job[Any]] = WeakSet()
        self._in_earlier_attempt: WeakSet[Job[Any]] = WeakSet()

    def admit(self, job: Job[Any], owner: object, *, is_last_attempt: bool) -> Job[Any] | None:
        """Add the `job` that the task or thread `owner` gets, unless it has to wait. Return for which job, or None."""
        rivals = chain(self._in_last_attempt, self._in_earlier_attempt if is_last_attempt else ())
        since = loop_time() - ALONE_SECONDS_MAX
        running = next(
            (each for each in rivals if each._is_held and each._owner is not owner and each._received_at > since),
            None,
        )
        if running is None:
            (self._in_last_attempt if is_last_attempt else self._in_earlier_attempt).add(job)
        return running


_BY_LOOP: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, Suspects]()


def current_suspects() -> Suspects:
    """Return the suspects of the running event loop."""
    return _BY_LOOP.setdefault(asyncio.get_running_loop(), Suspects())
