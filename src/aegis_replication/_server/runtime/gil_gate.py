"""Limits how many tasks of storage engines compete with the event loop for the GIL."""

import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from aegis_replication._base.clock import system_time
from aegis_replication._base.system.resources import count_waits

_SHORT_INTERVAL_SECONDS: Final = 0.001  # a switch interval at which the event loop can bear one more competitor
_SLEEP_SECONDS: Final = 0.00025  # long enough for a waiting thread to take the GIL
_LONG_SLEEP_SECONDS: Final = 0.01  # the same if that thread must also wait for a core
_WARY_SECONDS: Final = 0.25  # of long sleeps after a refusal: among many short tries, one would pass by luck
_SLEEPS: Final = 8
_LATE_SLEEPS_MAX: Final = 2  # of those, since other processes delay a sleeper too
_IDLE_SECONDS: Final = 0.06  # several switch intervals, after each of which a thread that wants the GIL wakes up
_CLOCK_READS: Final = 200  # they take longer than such a thread is awake
_EXEMPT_SECONDS: Final = 5.0  # after which a task may have returned to Python

# macOS and Windows have no clocks of other threads.
_cpu_clock_of: Final[Callable[[int], int] | None] = getattr(time, "pthread_getcpuclockid", None)
_read_clock: Final[Callable[[int], int]] = getattr(time, "clock_gettime_ns", int)


def is_gil_free(sleep_seconds: float, is_needed: Callable[[], bool]) -> bool:
    """Return whether no thread is busy in Python, which delays each sleeper. Return False once it isn't needed."""
    late = 0
    for _ in range(_SLEEPS):
        began, waits = system_time(), count_waits()
        time.sleep(sleep_seconds)
        if waits is None or count_waits() != waits + 1:  # otherwise only the sleep has blocked
            late += system_time() - began >= sleep_seconds + sys.getswitchinterval()
        if late > _LATE_SLEEPS_MAX or not is_needed():
            return False
    return True


class _Occupant:
    """The observed state of a running task's thread."""

    _cpu_ns, _used_at, _exempt_until = -1, 0.0, 0.0

    def may_want_gil(self, thread: int) -> bool:
        """Return False if the living `thread` is blocked, or has lately computed while this thread held the GIL."""
        if _cpu_clock_of is None:
            return True
        readings = [*map(_read_clock, [_cpu_clock_of(thread)] * _CLOCK_READS)]  # one call, so the GIL stays here
        now = system_time()
        if len({*readings}) == _CLOCK_READS:
            self._exempt_until = now + _EXEMPT_SECONDS
        if readings[-1] != self._cpu_ns:
            self._cpu_ns, self._used_at = readings[-1], now
        return now >= self._exempt_until and now - self._used_at < _IDLE_SECONDS


class GilGate:
    """Lets a task start while fewer than `limit` running ones may be busy in Python.

    A limit on all tasks would let slow native calls, which don't delay the event loop, hold up the other shards. Python
    can't pause a thread, so the gate acts only before a task starts.
    """

    def __init__(self) -> None:
        # At least 2, so that one busy shard never holds up the others.
        self.limit = 3 if sys.getswitchinterval() <= _SHORT_INTERVAL_SECONDS else 2
        self._occupants: dict[int, _Occupant] = {}  # by thread
        self._wary_until = 0.0
        self._lock = threading.Lock()  # guards the keys of `_occupants`
        self._has_left = threading.Condition(self._lock)
        self._entrance = threading.Lock()  # one at a time, so that each decision includes the task before

    def enter(self, is_wanted: Callable[[], bool]) -> None:
        """Wait until this thread's task may run, or is no longer wanted. Either way, `leave` must follow."""
        with self._entrance:
            while self._is_full() and is_wanted() and not is_gil_free(self._sleep_seconds, self._is_full):
                with self._has_left:
                    if not self._is_full() or self._count_competitors() < self.limit:
                        break
                    if not self._has_left.wait(_IDLE_SECONDS / 3):
                        self._wary_until = system_time() + _WARY_SECONDS
            with self._lock:
                self._occupants[threading.get_ident()] = _Occupant()

    def reenter(self, is_wanted: Callable[[], bool]) -> None:
        """Do as `leave` and `enter`. Below the limit, that would let no other thread in, nor keep this one out."""
        if len(self._occupants) >= self.limit:
            self.leave()
            self.enter(is_wanted)
        else:  # the last call may have been exempt
            self._occupants[threading.get_ident()] = _Occupant()

    def leave(self) -> None:
        """Record that this thread's task has ended."""
        with self._lock:
            del self._occupants[threading.get_ident()]
            if self._entrance.locked():
                self._has_left.notify()

    @property
    def _sleep_seconds(self) -> float:
        """The length of the sleeps that test the GIL."""
        return _LONG_SLEEP_SECONDS if system_time() < self._wary_until else _SLEEP_SECONDS

    def _is_full(self) -> bool:
        """Return whether at least `limit` tasks are running, of any kind."""
        return len(self._occupants) >= self.limit

    def _count_competitors(self) -> int:
        """Return how many running tasks may want the GIL. The caller holds `_has_left`, so their threads can't end."""
        return sum(each.may_want_gil(thread) for thread, each in self._occupants.items())
