"""Exceptions from signal handlers, which Python raises at any bytecode of the main thread.

Such an exception can have any type, so an `except` clause can't tell it from an error of the code that it guards. But
decoding and commands are deterministic: their own errors happen again when the work is repeated, and a handler's
doesn't. Only work that has failed is repeated, so success costs nothing.

The alternatives are worse. Blocking signals doesn't keep Python from running a handler for a signal that another thread
has received. Wrapping the program's handlers misses those that it installs later. What still goes unnoticed is a
handler that interrupts the repetition too, or raises the same class of exception as the work itself does.
"""

import asyncio
import threading
from collections.abc import Callable

from aegis_replication.errors import AegisError


def handles_signals() -> bool:
    """Return whether signal handlers run on the calling thread."""
    return threading.current_thread() is threading.main_thread()


def can_be_interrupted() -> bool:
    """Return whether the caller runs on an event loop of the main thread. The simulator's loop doesn't count."""
    is_on_loop = isinstance(asyncio._get_running_loop(), asyncio.AbstractEventLoop)
    return is_on_loop and handles_signals()


def is_same_kind(one: BaseException | None, other: BaseException | None) -> bool:
    """Return whether two runs have raised the same kind of error. Names count, since each run may create its class."""
    return type(one).__name__ == type(other).__name__


def raise_unless_repeated(error: BaseException, work: Callable[..., object], *arguments: object) -> None:
    """Return if `error`, which `work(*arguments)` has raised, is its own. Otherwise raise the handler's exception."""
    if can_be_interrupted():
        raise_unless_own(error, work, *arguments)


def raise_unless_own(error: BaseException, work: Callable[..., object], *arguments: object) -> None:
    """Do as `raise_unless_repeated` for a client's work, which a blocking call does without an event loop."""
    if not handles_signals():
        return
    try:
        work(*arguments)
    except BaseException as second:
        if is_same_kind(second, error):
            return
        if not isinstance(second, Exception):
            raise
        try:
            work(*arguments)
        except Exception as third:
            if is_same_kind(third, error):  # the repetition was interrupted, and not the first run
                raise second from None
    raise error


def pass_failure(error: BaseException, on_failed: Callable[[BaseException], None]) -> None:
    """Call `on_failed` with an error that has left work half done. Raise it again if it is meant to end the program."""
    on_failed(error)
    if not isinstance(error, Exception):
        raise error


def report_to_program(error: BaseException, message: str) -> None:
    """Pass `error`, or what it was converted from, to the loop's exception handler if a signal may have caused it.

    The caller logs the error, so asyncio's default handler, which would log it again, isn't called.
    """
    # A handler's TimeoutError is an OSError, for example, which the storage converts to DiskFailed.
    while isinstance(error, AegisError) and error.__context__ is not None:
        error = error.__context__
    is_from_system = isinstance(error, OSError) and error.errno is not None
    if is_from_system or isinstance(error, AegisError) or not isinstance(error, Exception) or not can_be_interrupted():
        return
    loop = asyncio.get_running_loop()
    if loop.get_exception_handler() is not None:
        loop.call_exception_handler({"message": message, "exception": error})
