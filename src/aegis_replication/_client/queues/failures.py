"""What the exception of a job's block means: a failed attempt, or a worker that is being stopped."""

import asyncio
import sys
from traceback import format_exception_only
from typing import Final

from aegis_replication._base.greenlets import threads_are_greenlets
from aegis_replication._base.interruptions import handles_signals
from aegis_replication.errors import AegisError, readable

ERROR_CHARACTERS_MAX: Final = 1_000

# Before Python 3.13, a TaskGroup whose child has failed may leave its task marked as cancelled.
_GROUPS_UNCANCEL: Final = sys.version_info >= (3, 13)


def stops_worker(error: BaseException | None, *, is_cancelled: bool = False) -> bool:
    """Return whether `error` asks the worker to stop. Call this on the thread of the block.

    `is_cancelled` tells whether the block's task has been cancelled. Otherwise a CancelledError comes from something
    that the job has awaited. SystemExit and its like may come from a signal handler only on the main thread, or in its
    greenlets; elsewhere, they are the job's own.
    """
    if error is None:
        return False
    if isinstance(error, BaseExceptionGroup):
        if is_cancelled and _GROUPS_UNCANCEL:
            return True
        causes = [error.__context__, *[each for each in error.exceptions if not isinstance(each, Exception)]]
        return any(stops_worker(each, is_cancelled=is_cancelled) for each in causes)
    if isinstance(error, Exception):  # cleanup code may fail during a stop, whereas `raise from` converts on purpose
        is_converted = error.__suppress_context__ or isinstance(error, TimeoutError | AegisError)
        return not is_converted and stops_worker(error.__context__, is_cancelled=is_cancelled)
    if isinstance(error, asyncio.CancelledError):
        return is_cancelled
    if isinstance(error, _loaded("gevent.timeout", "Timeout")):
        return False
    is_request = isinstance(error, (KeyboardInterrupt, GeneratorExit, _loaded("greenlet", "GreenletExit")))
    return is_request or handles_signals() or threads_are_greenlets()


def error_text(error: BaseException) -> str:
    """Return the type and message of `error`, or of the errors in a group, as a job records them."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(map(error_text, error.exceptions)))[:ERROR_CHARACTERS_MAX]
    text = "".join(format_exception_only(error)).strip().removeprefix(f"{type(error).__module__}.")
    return readable(text)[:ERROR_CHARACTERS_MAX]


def _loaded(module: str, name: str) -> type | tuple[()]:
    """Return a class for `isinstance`, or nothing if the program hasn't imported its module."""
    return getattr(sys.modules.get(module), name, ())
