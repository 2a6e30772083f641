"""Sockets below asyncio's connections: their options, their errors, and what forks copy of them."""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import cast

from aegis_replication._base.forks import close_transport_on_fork
from aegis_replication._base.system.tcp import error_text, option_number


def as_transport(transport: asyncio.BaseTransport) -> asyncio.Transport:
    """Return the transport that a protocol is given, as the type that it has: uvloop's don't inherit from asyncio's."""
    return cast(asyncio.Transport, transport)


def tune_socket(transport: asyncio.Transport, *, dead_seconds: float) -> None:
    """Send small packets at once, and let the system end a connection that nothing comes back on for `dead_seconds`.

    Options that this system doesn't have are left out. A dead connection is then noticed by its silence alone.
    """
    connection = transport.get_extra_info("socket")
    if connection is None:
        return
    close_transport_on_fork(transport)
    options = [
        (socket.IPPROTO_TCP, "TCP_NODELAY", 1),
        (socket.SOL_SOCKET, "SO_KEEPALIVE", 1),
        (socket.IPPROTO_TCP, "TCP_KEEPIDLE", max(1, int(dead_seconds / 2))),
        (socket.IPPROTO_TCP, "TCP_KEEPALIVE", max(1, int(dead_seconds / 2))),  # its name on macOS
        (socket.IPPROTO_TCP, "TCP_KEEPINTVL", max(1, int(dead_seconds / 6))),
        (socket.IPPROTO_TCP, "TCP_KEEPCNT", 3),
        (socket.IPPROTO_TCP, "TCP_USER_TIMEOUT", int(dead_seconds * 1000)),
        # Little waits unsent in the kernel, where nothing urgent could overtake it any more.
        (socket.IPPROTO_TCP, "TCP_NOTSENT_LOWAT", 256 * 1024),
    ]
    for level, name, value in options:
        if (option := option_number(name)) is not None:
            try:
                connection.setsockopt(level, option, value)
            except OSError:  # the connection has ended already, or this kind of socket doesn't have the option
                return


def remote_address(transport: asyncio.Transport) -> str:
    """Return the IP address of the other side, for log lines and counts; "?" when the connection has ended already."""
    name = transport.get_extra_info("peername")
    return str(name[0]) if isinstance(name, tuple) and name else "?"


def socket_error(error: OSError) -> str:
    """Return the system's words for an error of a socket, without those that asyncio adds."""
    if isinstance(error, socket.gaierror) or not error.errno:
        return error.strerror or str(error)
    return error_text(error)


def first_of_busiest[T](connections: Collection[T], address_of: Callable[[T], str]) -> T:
    """Return the first of `connections` from the address that has the most of them."""
    per_address = Counter(map(address_of, connections))
    return max(connections, key=lambda each: per_address[address_of(each)])


async def wait_for_event(event: asyncio.Event, seconds: float) -> None:
    """Wait until `event` is set, but no longer than `seconds`."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
