"""Copying bytes between two connections, and the Unix sockets by which a relay reaches grpc.aio."""

import asyncio
import secrets
import socket
from typing import Final

from aegis_replication._base.forks import close_socket_on_fork, close_transport_on_fork
from aegis_replication.transport.sockets import as_transport

BUFFER_BYTES: Final = 64 * 1024  # that wait for one connection, above which nothing is read from the other


class Relay(asyncio.Protocol):
    """One of two connections that pass their bytes on to each other. Each is closed when the other has ended."""

    transport: asyncio.Transport

    def __init__(self, other: Relay | None = None) -> None:
        self.ended = asyncio.Event()
        self.error: Exception | None = None  # with which this connection has ended
        self._other_side = other
        self._early_data = b""  # came before the other connection was made

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to copy, if this is the second connection."""
        self.transport = transport = as_transport(transport)
        transport.set_write_buffer_limits(high=BUFFER_BYTES)
        close_transport_on_fork(transport)
        if (first := self._other_side) is None:
            return
        first._other_side = self
        early, first._early_data = first._early_data, b""
        if early:
            self.resume_writing()
            transport.write(early)
        if first.ended.is_set():
            transport.close()

    def data_received(self, data: bytes) -> None:
        """Pass `data` on, or keep it and read no more until the other connection is made."""
        if self._other_side is None:
            self._early_data += data
            self.transport.pause_reading()
        elif not self._other_side.transport.is_closing():
            self._other_side.transport.write(data)

    def pause_writing(self) -> None:
        """Read nothing from the other connection, since this one is full."""
        if self._other_side is not None and not self._other_side.transport.is_closing():
            self._other_side.transport.pause_reading()

    def resume_writing(self) -> None:
        """Read from the other connection again."""
        if self._other_side is not None and not self._other_side.transport.is_closing():
            self._other_side.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        """Close the other connection, once it has sent what waits."""
        self.error = error
        self.ended.set()
        if self._other_side is None or self._other_side.ended.is_set():
            self._other_side = None  # nodes seldom collect cycles
        elif not self._other_side.transport.is_closing():
            self._other_side.transport.close()

    async def join(self, unix: socket.socket) -> Relay:
        """Make the connected socket `unix` the other connection, which owns it from now on, and return that."""
        loop = asyncio.get_running_loop()
        try:
            return (await loop.create_unix_connection(lambda: Relay(self), sock=unix))[1]
        finally:
            if not isinstance(loop, asyncio.BaseEventLoop):
                unix.detach()  # if uvloop has closed the descriptor already, the object would close it a second time

    def close(self) -> None:
        """Close this connection, and so the other one."""
        self.transport.close()

    def abort(self) -> None:
        """Close both connections at once."""
        for each in (self, self._other_side):
            if each is not None and not each.ended.is_set():
                each.transport.abort()


def new_target() -> str:
    """Return an address for a Unix socket that nobody can take in advance, as gRPC writes it.

    It is in Linux's abstract namespace: it needs no directory, and a killed process leaves no file behind.
    """
    return f"unix-abstract:aegis-{secrets.token_hex(16)}"


def socket_address(target: str) -> str:
    """Return a `target` of `new_target` as sockets take it."""
    return "\0" + target.partition(":")[2]


def bound_socket(target: str) -> socket.socket:
    """Return a Unix socket at `target` that doesn't block. Raises OSError."""
    made = socket.socket(socket.AF_UNIX)
    close_socket_on_fork(made)
    made.setblocking(False)
    made.bind(socket_address(target))
    return made
