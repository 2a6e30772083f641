"""Times the work of a thread that runs a storage engine. One task may call many handlers."""

import threading
from collections.abc import Callable
from functools import partial
from operator import methodcaller
from typing import Final

from aegis_replication._base.clock import system_time
from aegis_replication._base.histogram import Histogram


class _PerThread(threading.local):
    """The thread-local state of a `TimedThread`. In any other thread, `is_abandoned` returns False."""

    is_abandoned: Callable[[], bool] = bool
    timed: TimedThread | None = None  # this thread, if it is one


_per_thread: Final = _PerThread()

# Not a Python function: in the main thread, that would run the signal handlers, and sqlite3 discards the exceptions of
# its callbacks, such as KeyboardInterrupt.
is_abandoned: Final[Callable[[], bool]] = partial(methodcaller("is_abandoned"), _per_thread)
"""Returns whether the node has asked this thread's running handler to end, because nobody needs its result."""


class TimedThread(threading.Thread):
    """A thread whose handlers are timed."""

    progressed_at = 0.0  # when its task began, or a handler last returned
    handler_durations: Histogram | None = None  # for the handlers of its task
    abandoned_at: float | None = None  # the `progressed_at` of a handler that should end, so no later one is affected

    def run(self) -> None:
        """Run the thread's target, in which `is_abandoned` answers for this thread."""
        # With a coarse clock, the next task may begin at an equal time, but that is another object.
        _per_thread.is_abandoned = lambda: self.abandoned_at is self.progressed_at
        _per_thread.timed = self
        super().run()


def record_handler(began_at: float) -> None:
    """Record that a handler, which this thread has called at `began_at`, has ended."""
    if (thread := _per_thread.timed) and thread.handler_durations is not None:
        thread.progressed_at = system_time()
        thread.handler_durations.observe(thread.progressed_at - began_at)


def record_progress() -> None:
    """Record that this thread's task isn't stuck, because a method of the engine has returned."""
    if thread := _per_thread.timed:
        thread.progressed_at = system_time()
