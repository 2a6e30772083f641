"""Times the work of a thread that runs a storage engine. One task may call many handlers."""

import threading

from aegis_replication._base.clock import system_time
from aegis_replication._base.histogram import Histogram


class TimedThread(threading.Thread):
    """A thread whose handlers are timed."""

    progressed_at = 0.0  # when its task began, or a handler last returned
    handler_durations: Histogram | None = None  # for the handlers of its task
    abandoned_at: float | None = None  # the `progressed_at` of a handler that should end, so no later one is affected


def record_handler(began_at: float) -> None:
    """Record that a handler, which this thread has called at `began_at`, has ended."""
    thread = threading.current_thread()
    if isinstance(thread, TimedThread) and thread.handler_durations is not None:
        thread.progressed_at = system_time()
        thread.handler_durations.observe(thread.progressed_at - began_at)


def is_abandoned() -> bool:
    """Return whether the node has asked this thread's running handler to end, because nobody needs its result."""
    thread = threading.current_thread()
    return isinstance(thread, TimedThread) and thread.abandoned_at == thread.progressed_at


def record_progress() -> None:
    """Record that this thread's task isn't stuck, because a method of the engine has returned."""
    if isinstance(thread := threading.current_thread(), TimedThread):
        thread.progressed_at = system_time()
