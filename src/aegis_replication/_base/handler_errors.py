"""Recognizes the exceptions of signal handlers, which `transact` must not retry.

This code decides by stack frames. The manual promises that such an exception ends `transact` and stops a worker,
whatever its type, and only its traceback tells it from one of the program's own. `interruptions` says why the handlers
aren't wrapped instead.
"""

import signal
from inspect import getargvalues
from itertools import pairwise
from traceback import walk_tb
from types import FrameType
from typing import Final

from aegis_replication.errors import AegisError

_MARK: Final = "_aegis_is_interruption"


def note_interruption(error: BaseException) -> None:
    """Mark an exception as that of a signal handler, for example because it has interrupted a blocking call."""
    vars(error)[_MARK] = True


def is_interruption(error: BaseException) -> bool:
    """Return whether `error` is marked, or was raised in a signal handler. No retry may hide such an exception.

    A handler is either still installed, or holds the frame that precedes it in the traceback, as Python has passed it.
    """
    if _MARK in vars(error) or isinstance(error, AegisError):
        return _MARK in vars(error)
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    installed = [getattr(signal.getsignal(number), "__code__", None) for number in range(1, signal.NSIG)]
    return any(called.f_code in installed or _has_received(called, caller) for caller, called in pairwise(frames))


def _has_received(called: FrameType, argument: object) -> bool:
    """Return whether a parameter of the function in the frame `called` holds `argument`, also among its `*args`."""
    names, rest, _, values = getargvalues(called)
    given = [*map(values.get, names), *(more if isinstance(more := values.get(rest or ""), tuple) else ())]
    return any(each is argument for each in given)
