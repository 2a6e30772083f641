"""Waiting for sockets and locks on POSIX."""

import asyncio
import select
import socket
import sys
from collections.abc import Callable
from typing import Final

from aegis_replication._base.clock import system_time

assert sys.platform != "win32"

LOCK_WAIT_SECONDS: Final[float] = 1.0
"""The timeout of each `Lock.acquire` or `poll` in a wait during which signal handlers must run.

A signal doesn't interrupt the wait if it arrives just before, or in another thread. Its handler then runs afterwards.
"""

READABLE: Final = 1  # POLLIN and POLLOUT, which eventlet removes from `select`
WRITABLE: Final = 4


def wait_for_socket(waited: socket.socket, event: int, seconds: float) -> bool:
    """Wait until a socket is READABLE or WRITABLE, or has failed. Return False if `seconds` pass first."""
    waiting = select.poll()
    waiting.register(waited, event)
    deadline = system_time() + seconds
    while not waiting.poll(min(max(seconds, 0.0), LOCK_WAIT_SECONDS) * 1000.0):
        if (seconds := deadline - system_time()) <= 0.0:
            return False
    return True


def call_on_bytes(source: socket.socket, callback: Callable[[], None]) -> None:
    """Make the running loop discard the bytes that arrive at `source`, and then call `callback`, until it ends."""

    def on_readable() -> None:
        source.recv(4096)
        callback()

    asyncio.get_running_loop().add_reader(source, on_readable)
