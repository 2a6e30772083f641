"""Limits how many tasks of storage engines compete with the event loop for the GIL."""

import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from aegis_replication._base.clock import system_time

_DELAY_SECONDS: Final = 0.003  # that busy threads should add at most to each system call of the event loop
_THREADS_MIN: Final = 2  # so that one busy shard never holds up the others
_THREADS_MAX: Final = 6
_SAMPLES_MIN: Final = 8
_SAMPLES_MAX: Final = 64
_SLEEP_SECONDS: Final = 0.00025  # long enough for a waiting thread to take the GIL
_PAUSE_SECONDS: Final = 0.02  # between samples, once the GIL has proved to be contended


def count_competitors() -> float:
    """Estimate how many other threads run Python code. Each delays a sleeper by a switch interval, on average."""
    began = system_time()
    time.sleep(_SLEEP_SECONDS)
    return (system_time() - began - _SLEEP_SECONDS) / max(sys.getswitchinterval(), _DELAY_SECONDS / _THREADS_MAX)


class GilGate:
    """Lets a few tasks run at any time, and more only while fewer than that many threads want the GIL.

    A fixed limit would let slow native calls, which don't delay the event loop, hold up all other shards. Python can't
    pause a thread, so a task is judged only before it starts.
    """

    def __init__(self, measure: Callable[[], float] = count_competitors) -> None:
        self.limit = min(max(round(_DELAY_SECONDS / sys.getswitchinterval()), _THREADS_MIN), _THREADS_MAX)
        self._measure = measure
        self._running = 0
        self._has_left = threading.Condition()  # guards `_running`
        self._entrance = threading.Lock()  # one at a time, so that each measurement includes the task before

    def enter(self, is_wanted: Callable[[], bool]) -> None:
        """Wait until a task may run, or is no longer wanted. Either way, `leave` must follow."""
        with self._entrance:
            samples: deque[float] = deque(maxlen=_SAMPLES_MAX)
            while self._running >= self.limit and is_wanted():
                samples.append(min(self._measure(), 3 * self.limit))  # a stall of the process says little
                if len(samples) >= _SAMPLES_MIN:
                    if round(sum(samples) / len(samples)) < self.limit:
                        break
                    with self._has_left:
                        self._has_left.wait_for(lambda: self._running < self.limit, _PAUSE_SECONDS)
            with self._has_left:
                self._running += 1

    def leave(self) -> None:
        """Record that a task has ended."""
        with self._has_left:
            self._running -= 1
            self._has_left.notify()
