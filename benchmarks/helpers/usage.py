"""The CPU time and memory of other processes, on Linux."""

import re
import time
from pathlib import Path


def cpu_seconds(pid: int) -> float:
    """Return the user and system time that a process has used."""
    # This is the clock that clock_getcpuclockid(3) returns. /proc counts in steps of 10 ms, too coarse for idle nodes.
    return time.clock_gettime(~pid << 3 | 2)


def peak_resident_bytes(pid: int) -> int:
    """Return the most memory that a process has had in RAM since it started, mapped files included."""
    return 1024 * int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0])
