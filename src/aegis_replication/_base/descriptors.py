"""The budget of file descriptors, which the connections and the disk stores of a process share."""

import time
from functools import lru_cache
from typing import Final

from aegis_replication._base.system.resources import count_descriptors, descriptor_limit

_UNLIMITED_DESCRIPTORS: Final = 1 << 20
_SPARE_DESCRIPTORS: Final = 256  # or a quarter of the limit, if that is less
_RECOUNT_SECONDS: Final = 0.1
_reserved: dict[int, int] = {}  # by the id of the owner


def descriptors_max() -> int:
    """Return how many descriptors this process may have open, less the reserved ones; a large number if unknown."""
    limit = descriptor_limit()
    return (_UNLIMITED_DESCRIPTORS if limit is None else limit) - sum(_reserved.values())


def reserve_descriptors(owner: object, wanted: int) -> int:
    """Reserve up to `wanted` descriptors, and at most a quarter of the budget. Return how many were reserved."""
    count = _reserved[id(owner)] = min(wanted, descriptors_max() // 4)
    return count


def release_descriptors(owner: object) -> None:
    """Return the descriptors of `owner` to the budget, if it has any."""
    _reserved.pop(id(owner), None)


def describe_descriptor_lack() -> str:
    """Return why this process shouldn't keep more files open; "" if it may."""
    limit, count = descriptor_limit(), _count_once(time.monotonic() // _RECOUNT_SECONDS)
    if limit is None or count is None or limit - count >= min(limit // 4, _SPARE_DESCRIPTORS):
        return ""
    return f"the process is near its limit of {limit:,} open files: raise it (ulimit -n; systemd: LimitNOFILE)"


@lru_cache(1)
def _count_once(_interval: float) -> int | None:
    """Count the open descriptors once per interval, because hundreds of waiting splits may ask in a row."""
    return count_descriptors()
