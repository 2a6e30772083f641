"""Helpers for coroutines that begin on the thread of a blocking caller; see `LoopThread.call_short`.

Until it awaits `move_to_loop`, such a coroutine has no `running_loop()`, runs beside other threads, and can be
interrupted at any bytecode. So it must await nothing else that suspends, and change no state that the loop owns.
"""

import time
import types
from asyncio import _get_running_loop as running_loop
from collections.abc import Generator
from itertools import pairwise
from traceback import walk_tb

__all__ = ["loop_time", "move_to_loop", "raise_if_from_signal_handler", "running_loop"]


@types.coroutine
def move_to_loop() -> Generator[None, None, None]:
    """Continue the calling coroutine as a task of the event loop, unless it is one already."""
    if running_loop() is None:
        yield


def loop_time() -> float:
    """Return the event loop's time, also on the thread of a blocking caller."""
    loop = running_loop()
    return time.monotonic() if loop is None else loop.time()


def raise_if_from_signal_handler(error: BaseException) -> None:
    """Raise a caught `error` again if it came from a function that got its caller's frame, as signal handlers do."""
    for (caller, _), (frame, _) in pairwise(walk_tb(error.__traceback__)):
        for value in frame.f_locals.values():
            if value is caller or (type(value) is tuple and any(each is caller for each in value)):
                raise error
