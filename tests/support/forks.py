"""A fork that runs none of Python's hooks, as uWSGI's does."""

import ctypes
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from aegis_replication._base import loop_thread


def fork_in_c() -> int:
    """Fork, and return the child's process id, or 0 in the child."""
    with _no_forced_switches():
        resume = pause_background_thread()
        child = ctypes.PyDLL(None).fork()
        resume()
    return child


def pause_background_thread() -> Callable[[], None]:
    """Make the background thread wait for a pipe, and return the function that lets it continue.

    If that thread held or waited for the GIL during a fork in C, the child's interpreter would wait for it for ever.
    If it waited for a lock, the child's interpreter would keep a pointer into its stack, and crash.
    """
    has_arrived = threading.Lock()
    has_arrived.acquire()
    if (thread := loop_thread._background_thread) is None:
        return lambda: None
    process, (waiting_end, waking_end) = os.getpid(), os.pipe()

    def wait() -> None:
        has_arrived.release()
        os.read(waiting_end, 1)
        os.close(waiting_end)

    def resume() -> None:
        if os.getpid() == process:  # a child shares the pipe
            os.write(waking_end, b"!")
            os.close(waking_end)

    with _no_forced_switches():
        thread.loop.call_soon_threadsafe(wait)
        has_arrived.acquire()
    return resume


@contextmanager
def _no_forced_switches() -> Iterator[None]:
    """Let a thread get the GIL only when its holder blocks."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(600)
    try:
        yield
    finally:
        sys.setswitchinterval(interval)
