"""TCP on Windows, with remedies for its slow refusals and for two faults of asyncio's proactor loop."""

import asyncio
import ctypes
import errno
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from ipaddress import ip_address
from typing import Any, Final, TypeAlias

assert sys.platform == "win32"


TAKEN_PORT_ERRNOS: Final[tuple[int, ...]] = (errno.EADDRINUSE, errno.EACCES)  # EACCES: reserved, or another user's

_SIO_TCP_INITIAL_RTO: Final = 0x98000011
_NO_SYN_RETRANSMISSIONS: Final = struct.pack("HBx", 0xFFFF, 0xFE)  # TCP_INITIAL_RTO_PARAMETERS, with the usual RTT
_ACCEPT_PAUSE_SECONDS: Final = 0.01  # after an error, which may be a lasting lack of resources

_winsock: Final = ctypes.WinDLL("ws2_32")


class _Socket(socket.socket):
    """A socket for the proactor loop, which logs a traceback and leaks the socket if its last `shutdown` fails."""

    def shutdown(self, how: int, /) -> None:
        """Shut the connection down, unless the other side has reset it."""
        with suppress(OSError):
            super().shutdown(how)


class _ProactorServer:
    """Accepts connections. The proactor loop's own server stops for good if a caller leaves before it is accepted."""

    def __init__(self, factory: Callable[[], asyncio.Protocol], bound: socket.socket, backlog: int) -> None:
        self._factory, self._listener, self._backlog = factory, bound, backlog
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None

    async def start_serving(self) -> None:
        """Listen, and accept connections until `close`."""
        self._listener.setblocking(False)
        self._listener.listen(self._backlog)
        self._task = self._loop.create_task(self._accept_all())

    async def _accept_all(self) -> None:
        """Give each connection a protocol. An error ends only that connection."""
        while True:
            try:
                accepted, _ = await self._loop.sock_accept(self._listener)
                connection = _Socket(accepted.family, accepted.type, accepted.proto, accepted.detach())
                connection.setblocking(False)
                await self._loop.connect_accepted_socket(self._factory, connection)
            except Exception as error:
                if not isinstance(error, OSError):
                    self._loop.call_exception_handler({"message": "cannot serve a connection", "exception": error})
                await asyncio.sleep(_ACCEPT_PAUSE_SECONDS)

    def close(self) -> None:
        """Stop listening. Accepted connections stay open."""
        if self._task is not None and not self._loop.is_closed():
            self._task.cancel()
        self._listener.close()


Server: TypeAlias = asyncio.Server | _ProactorServer


def option_number(name: str) -> int | None:
    """Return the option's number. Python leaves out those that this version of Windows lacks."""
    return getattr(socket, name, None)


def error_text(error: OSError) -> str:
    """Return the words of Windows, since the C library has none for sockets. Common errors read as in the manual."""
    if isinstance(error, ConnectionRefusedError):
        return "Connection refused"
    if error.errno == errno.EADDRINUSE:
        return "Address already in use"
    return ctypes.FormatError(error.winerror).rstrip(". ") if error.winerror else error.strerror or str(error)


async def connect[P: asyncio.BaseProtocol](factory: Callable[[], P], ip: str, port: int) -> tuple[asyncio.Transport, P]:
    """Connect with a socket of `_dialing_socket`."""
    loop = asyncio.get_running_loop()
    with ExitStack() as on_error:
        made, place = _dialing_socket(ip, port)
        on_error.enter_context(made).setblocking(False)
        await loop.sock_connect(made, place)
        on_error.pop_all()
    return await loop.create_connection(factory, sock=made)


def connect_blocking(ip: str, port: int, seconds: float) -> socket.socket:
    """Connect with a socket of `_dialing_socket`."""
    with ExitStack() as on_error:
        made, place = _dialing_socket(ip, port)
        on_error.enter_context(made).settimeout(seconds)
        made.connect(place)
        on_error.pop_all()
    return made


def _dialing_socket(ip: str, port: int) -> tuple[socket.socket, Any]:
    """Return a new socket, and the argument of its `connect`.

    Windows repeats a refused attempt for two seconds. That would delay each failover between local nodes, and each
    connection to "localhost" whose node listens only on IPv4. Loopback loses no packets, so one attempt is enough.
    """
    family, kind, protocol, _, place = socket.getaddrinfo(
        ip, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
    )[0]
    made = _Socket(family, kind, protocol)
    if ip_address(place[0]).is_loopback:
        handle, code = ctypes.c_size_t(made.fileno()), ctypes.c_ulong(_SIO_TCP_INITIAL_RTO)
        given, returned = _NO_SYN_RETRANSMISSIONS, ctypes.byref(ctypes.c_ulong())
        _winsock.WSAIoctl(handle, code, given, len(given), None, 0, returned, None, None)  # a failure only costs time
    return made, place


def allow_rebinding(unbound: socket.socket) -> None:
    """Set no option. SO_REUSEADDR would let two programs listen at once, and SO_EXCLUSIVEADDRUSE delay a restart."""


async def create_server(factory: Callable[[], asyncio.Protocol], bound: socket.socket, backlog: int) -> Server:
    """Return a `_ProactorServer`, unless the program has chosen another event loop."""
    loop = asyncio.get_running_loop()
    if isinstance(loop, asyncio.ProactorEventLoop):
        return _ProactorServer(factory, bound, backlog)
    return await loop.create_server(factory, sock=bound, backlog=backlog, start_serving=False)
