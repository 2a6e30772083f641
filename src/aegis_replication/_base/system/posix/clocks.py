"""The clocks of Linux and macOS."""

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

assert sys.platform != "win32"


def suspend_aware_clock() -> Callable[[], float]:
    """Return the reader of a clock that continues while the machine sleeps, as `time.monotonic` doesn't here."""
    return _reader_of("CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME")


def uptime_clock() -> Callable[[], float]:
    """Return a reader of the clock behind `time.monotonic` that freezegun doesn't replace."""
    return _reader_of("CLOCK_UPTIME_RAW" if sys.platform == "darwin" else "CLOCK_MONOTONIC")


def _reader_of(name: str) -> Callable[[], float]:
    """Return the reader of the system's clock `name`, or else `time.monotonic`."""
    try:
        read = partial(time.clock_gettime, getattr(time, name))
        read()
    except AttributeError, OSError:  # this system has no such clock
        return time.monotonic
    return read


def read_boot_id() -> str:
    """Return a text that is equal in two processes only if their clocks agree; "" if the system has none."""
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
