"""The blocking form of the wait on several queues."""

import threading
from collections.abc import Sequence

from aegis_replication._client.queues import wait
from aegis_replication.sync._twin import Twin
from aegis_replication.sync.queues import Job, Queue


class QueueWait[T](Twin[wait.QueueWait[T]]):
    """Hands one worker the jobs of several queues of a client. Queues that have jobs take turns."""

    def __init__(self, queues: Sequence[Queue[T]]) -> None:
        super().__init__(wait.QueueWait(each._inner for each in queues), queues[0]._thread)

    @property
    def is_stopped(self) -> bool:
        """Whether `stop` was called."""
        return self._inner.is_stopped

    def get(self, *, waits: bool) -> tuple[Queue[T], Job[T]] | None:
        """Claim a job, and return it with its queue. Return None after `stop`, or without `waits` if none is due."""
        found = self._thread.call(self._inner.get(threading.current_thread(), waits=waits))
        return None if found is None else (Queue(found[0], self._thread), Job(found[1], self._thread))

    def stop(self) -> None:
        """End the current `get` and all later ones. Any thread or signal handler may call this."""
        self._inner.stop()
