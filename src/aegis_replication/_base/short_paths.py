"""Helpers for coroutines that begin on the thread of a blocking caller; see `LoopThread.call_short`.

Until it awaits `move_to_loop`, such a coroutine has no `running_loop()`, runs beside other threads, and can be
interrupted at any bytecode. So it must await nothing else that suspends, and change no state that the loop owns.

Nothing tells the exception of a signal handler from another one. So such code catches only what it can prove to be its
own, and otherwise lets the exception reach the program.
"""

import types
from asyncio import _get_running_loop as running_loop
from collections.abc import Generator

from aegis_replication._base.clock import system_time

__all__ = ["loop_time", "move_to_loop", "running_loop"]


@types.coroutine
def move_to_loop() -> Generator[None]:
    """Continue the calling coroutine as a task of the event loop, unless it is one already."""
    if running_loop() is None:
        yield


def loop_time() -> float:
    """Return the event loop's time, also on the thread of a blocking caller."""
    loop = running_loop()
    return system_time() if loop is None else loop.time()
