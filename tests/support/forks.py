"""A fork that runs none of Python's hooks, as uWSGI's does."""

import ctypes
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
    """Make the background thread wait for a lock, and return the function that lets it continue.

    If that thread held or waited for the GIL during a fork in C, the child's interpreter would wait for it for ever.
    """
    has_arrived = threading.Lock()
    may_continue = threading.Lock()
    has_arrived.acquire()
    may_continue.acquire()
    if (thread := loop_thread._background_thread) is not None:
        with _no_forced_switches():
            thread.loop.call_soon_threadsafe(lambda: (has_arrived.release(), may_continue.acquire()))
            has_arrived.acquire()
    return may_continue.release


@contextmanager
def _no_forced_switches() -> Iterator[None]:
    """Let a thread get the GIL only when its holder blocks."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(600)
    try:
        yield
    finally:
        sys.setswitchinterval(interval)
