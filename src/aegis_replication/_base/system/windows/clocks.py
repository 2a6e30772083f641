"""The clocks of Windows. Each is wrapped, because freezegun replaces all module attributes that hold the function."""

import time
from collections.abc import Callable
from functools import partial


def suspend_aware_clock() -> Callable[[], float]:
    """Return the performance counter, which includes sleep."""
    return partial(time.perf_counter)


def uptime_clock() -> Callable[[], float]:
    """Return `time.monotonic` as it is now."""
    return partial(time.monotonic)


def read_boot_id() -> str:
    """Return "": Windows documents no identifier of a boot."""
    return ""
