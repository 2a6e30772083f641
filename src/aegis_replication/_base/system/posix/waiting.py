"""Waiting on POSIX, where a signal interrupts every wait."""

import asyncio
import select
import socket
import sys
from collections.abc import Callable
from typing import Final

assert sys.platform != "win32"

LOCK_WAIT_SECONDS: Final[float] = 1.0
"""The timeout of each `Lock.acquire` in a wait during which signal handlers must run.

A signal doesn't interrupt the wait if it arrives just before, or in another thread. Its handler then runs afterwards.
"""

READABLE: Final = 1  # POLLIN and POLLOUT, which eventlet removes from `select`
WRITABLE: Final = 4


def wait_for_socket(waited: socket.socket, event: int, seconds: float) -> bool:
    """Wait until a socket is READABLE or WRITABLE, or has failed. Return False if `seconds` pass first."""
    waiting = select.poll()
    waiting.register(waited, event)
    return bool(waiting.poll(max(seconds, 0.0) * 1000.0))


def call_on_bytes(source: socket.socket, callback: Callable[[], None]) -> None:
    """Make the running loop discard the bytes that arrive at `source`, and then call `callback`, until it ends."""

    def on_readable() -> None:
        source.recv(4096)
        callback()

    asyncio.get_running_loop().add_reader(source, on_readable)
