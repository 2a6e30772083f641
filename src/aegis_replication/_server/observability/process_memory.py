"""The memory of this process: how much it uses, and returning what it has freed to the system."""

import ctypes
import mmap
import sys
from contextlib import suppress
from pathlib import Path


def used_bytes() -> int:
    """Return the resident memory without mapped files. Without /proc it is the peak, and 0 if that is unknown too."""
    with suppress(OSError, ValueError):
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_bytes().split())
        return (resident - shared) * mmap.PAGESIZE
    with suppress(ImportError):
        import resource

        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    return 0


def release_freed() -> None:
    """Return the free pages in the middle of the heap to the system. Only glibc keeps them, and has this call."""
    with suppress(OSError, AttributeError, TypeError):
        ctypes.CDLL(None).malloc_trim(0)
