"""TCP on POSIX."""

import asyncio
import errno
import os
import socket
import sys
from asyncio import Server as Server
from collections.abc import Awaitable, Callable
from typing import Final

TAKEN_PORT_ERRNOS: Final[tuple[int, ...]] = (errno.EADDRINUSE,)
"""The errors of `bind` that another port avoids."""

# Python names only the options that the headers of its build knew. Portable builds, such as conda-forge's, use headers
# that are older than this option of Linux 3.12. Its number is the same on all architectures.
_UNNAMED_OPTIONS: Final = {"TCP_NOTSENT_LOWAT": 25} if sys.platform == "linux" else {}


def option_number(name: str) -> int | None:
    """Return the number of a socket option, such as "TCP_KEEPIDLE"; None if this system doesn't have it."""
    return getattr(socket, name, _UNNAMED_OPTIONS.get(name))


def error_text(error: OSError) -> str:
    """Return the system's words for an error that has an `errno`."""
    return os.strerror(error.errno or 0)


def connect[P: asyncio.BaseProtocol](
    factory: Callable[[], P], ip: str, port: int
) -> Awaitable[tuple[asyncio.Transport, P]]:
    """Connect on the running loop, as its `create_connection` does."""
    return asyncio.get_running_loop().create_connection(factory, ip, port)


def connect_blocking(ip: str, port: int, seconds: float) -> socket.socket:
    """Return a connected socket that has the timeout `seconds`. Raises OSError."""
    return socket.create_connection((ip, port), timeout=seconds)


def allow_rebinding(unbound: socket.socket) -> None:
    """Let a socket bind a port on which connections of an earlier listener linger, but none on which one listens."""
    unbound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


async def create_server(factory: Callable[[], asyncio.Protocol], bound: socket.socket, backlog: int) -> Server:
    """Return a server on the running loop that owns `bound`. It accepts connections after `start_serving`."""
    return await asyncio.get_running_loop().create_server(factory, sock=bound, backlog=backlog, start_serving=False)
