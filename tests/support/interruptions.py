"""Raise an exception at a chosen point of the current thread, as a signal handler would."""

import inspect
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_RESUMABLE = inspect.CO_COROUTINE | inspect.CO_GENERATOR  # finalizers run them, and swallow exceptions


class Interrupted(BaseException):
    """The exception of a simulated signal handler."""


@contextmanager
def interrupted_at(point: int) -> Iterator[None]:
    """Raise Interrupted at the point with this number, if the block reaches it.

    CPython runs signal handlers when a function begins and when a C function has returned. The points are those in
    the package's own functions.
    """
    left = point

    def on_event(frame: FrameType, event: str, _: object) -> None:
        nonlocal left
        is_ours = frame.f_globals.get("__name__", "").startswith("aegis_replication.")
        if is_ours and event in ("call", "c_return") and not frame.f_code.co_flags & _RESUMABLE:
            left -= 1
            if left == -1:
                raise Interrupted

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield
    finally:
        sys.setprofile(previous)
