"""A fork that runs none of Python's hooks, as uWSGI's does."""

import ctypes
import sys
import threading

from aegis_replication._base import loop_thread


def fork_in_c() -> int:
    """Fork, and return the child's process id, or 0 in the child.

    If another thread waited for the GIL at that moment, the child's interpreter would wait for that thread for ever. So
    the background thread is made to wait for something else.
    """
    has_arrived, may_continue = threading.Lock(), threading.Lock()
    has_arrived.acquire()
    may_continue.acquire()
    interval = sys.getswitchinterval()
    sys.setswitchinterval(600)  # so this thread gets the GIL only when the other one blocks
    if (thread := loop_thread._background_thread) is not None:
        thread.loop.call_soon_threadsafe(lambda: (has_arrived.release(), may_continue.acquire()))
        has_arrived.acquire()
    child = ctypes.PyDLL(None).fork()
    may_continue.release()
    sys.setswitchinterval(interval)
    return child
