"""The monotonic clock for deadlines and leases, which keeps running while the machine is suspended."""

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Final


def _reader_of(name: str) -> Callable[[], float]:
    """Return the reader of the system's clock `name`, or else `time.monotonic`."""
    try:
        read = partial(time.clock_gettime, getattr(time, name))
        read()
    except (AttributeError, OSError):  # this system has no such clock
        return time.monotonic
    return read


def _choose_clock() -> Callable[[], float]:
    """Return the reader of a clock of this system that continues while the machine sleeps.

    On Linux and macOS `time.monotonic` stands still then, and a leader that was suspended would believe in a lease that
    ended long ago. On Windows it continues.
    """
    return _reader_of("CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME")


now_seconds: Final[Callable[[], float]] = _choose_clock()
"""Return the seconds since some moment before this process began."""

system_time: Final = _reader_of("CLOCK_UPTIME_RAW" if sys.platform == "darwin" else "CLOCK_MONOTONIC")
"""Return what `time.monotonic` does, also while freezegun or a mock replaces that function.

This is the clock of the background thread's loop. A timer that is set while a clock stands at a date would never fire
after the test has restored the clock.
"""


def now_ms() -> float:
    """Return the milliseconds since the same moment as `now_seconds`."""
    return now_seconds() * 1000.0


@cache
def boot_id() -> str:
    """Return a text that is equal in two processes only if their `now_seconds` agree; "" if the system has none."""
    found = ""
    if sys.platform == "darwin":
        import ctypes

        with suppress(OSError, AttributeError):
            text = ctypes.create_string_buffer(64)
            ctypes.CDLL(None).sysctlbyname(b"kern.bootsessionuuid", text, ctypes.byref(ctypes.c_size_t(64)), None, None)
            found = text.value.decode()
    else:
        with suppress(OSError):
            found = Path("/proc/sys/kernel/random/boot_id").read_text()
            found += Path("/proc/self/timens_offsets").read_text()  # a container may shift the clock
    return " ".join(found.split())
