"""What the exception of a job's block means: a failed attempt, or a worker that is being stopped."""

import asyncio
import sys
from traceback import format_exception_only
from typing import Final

from aegis_replication._base.interruptions import handles_signals
from aegis_replication.errors import readable

ERROR_CHARACTERS_MAX: Final = 1_000


def stops_worker(error: BaseException | None, *, is_cancelled: bool = False) -> bool:
    """Return whether `error` asks the worker to stop. Call this on the thread of the block.

    `is_cancelled` tells whether the block's task has been cancelled. Otherwise a CancelledError comes from something
    that the job has awaited. SystemExit and its like may come from a signal handler only on the main thread; elsewhere,
    they are the job's own.
    """
    if error is None or isinstance(error, Exception):
        return False
    if isinstance(error, BaseExceptionGroup):
        return any(stops_worker(each, is_cancelled=is_cancelled) for each in error.exceptions)
    if isinstance(error, asyncio.CancelledError):
        return is_cancelled
    if isinstance(error, _loaded("gevent.timeout", "Timeout")):
        return False
    is_request = isinstance(error, (KeyboardInterrupt, GeneratorExit, _loaded("greenlet", "GreenletExit")))
    return is_request or handles_signals()


def error_text(error: BaseException) -> str:
    """Return the type and message of `error`, or of the errors in a group, as a job records them."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(dict.fromkeys(map(error_text, error.exceptions)))[:ERROR_CHARACTERS_MAX]
    text = "".join(format_exception_only(error)).strip().removeprefix(f"{type(error).__module__}.")
    return readable(text)[:ERROR_CHARACTERS_MAX]


def _loaded(module: str, name: str) -> type | tuple[()]:
    """Return a class for `isinstance`, or nothing if the program hasn't imported its module."""
    return getattr(sys.modules.get(module), name, ())
