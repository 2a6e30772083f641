"""Listening at "host:port": one port, on every address of this machine that the name stands for."""

import asyncio
import errno
import os
import socket
from collections.abc import Callable, Sequence
from typing import Final

from aegis_replication._base.forks import close_socket_on_fork
from aegis_replication.errors import ConfigError
from aegis_replication.transport.addresses import Address, parse_address
from aegis_replication.transport.names import NAMES
from aegis_replication.transport.sockets import socket_error

LOOKUP_SECONDS: Final = 10.0  # for the name of an address to listen at
_BIND_ATTEMPTS: Final = 10  # to find a port that is free on all addresses, where the system chooses it

_ADDRESS_UNAVAILABLE_ERRNOS: Final = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors of an address that this machine doesn't have, such as ::1 where IPv6 is switched off."""


_serving_ports: "set[Port]" = set()
"""The ports of this process on which connections are taken."""


class Port:
    """A TCP port that this process has bound. It accepts no connections before `serve`."""

    def __init__(self, setting: str, sockets: Sequence[socket.socket]) -> None:
        host, self.number = sockets[0].getsockname()[:2]
        self.address = str(Address(host, self.number))
        self._setting = setting  # "key = value", for errors
        self._sockets = sockets
        for each in sockets:
            close_socket_on_fork(each)
        self._servers: list[asyncio.Server] = []
        self._loop: asyncio.AbstractEventLoop | None = None  # on which connections are taken; None before `serve`

    @property
    def is_abandoned(self) -> bool:
        """Whether its event loop has ended, so that nobody accepts connections any more."""
        return self._loop is not None and self._loop.is_closed()

    async def serve(self, factory: Callable[[], asyncio.Protocol], *, backlog: int) -> None:
        """Accept connections from now on. Raises ConfigError when another program listens on the same port by now."""
        self._loop = loop = asyncio.get_running_loop()
        _serving_ports.add(self)
        try:
            for each in self._sockets:
                # Serving starts in a second step, so that `close` knows the server if that step is cancelled.
                self._servers.append(await loop.create_server(factory, sock=each, backlog=backlog, start_serving=False))
                await self._servers[-1].start_serving()
        except asyncio.CancelledError:
            self.close()
            raise
        except OSError as error:
            self.close()
            raise _listen_error(self._setting, error) from None

    def close(self) -> None:
        """Stop listening. Accepted connections stay open."""
        _serving_ports.discard(self)
        for server in self._servers:
            server.close()
        for each in self._sockets[len(self._servers) :]:
            each.close()


async def take_port(text: str, *, what: str) -> Port:
    """Bind and return the port at `text` ("host:port"). With port 0 the system chooses one.

    A port that an earlier event loop of this process has left open is closed first. Raises ConfigError when this
    process can't listen there.
    """
    for left in [each for each in list(_serving_ports) if each.is_abandoned]:
        left.close()
    host, port = parse_address(text, what=what, any_port=True)
    setting = f"{what} = {text!r}"
    try:
        async with asyncio.timeout(LOOKUP_SECONDS):
            addresses = await NAMES.find(host)
    except TimeoutError:
        raise ConfigError(
            f"{setting}: the DNS lookup of {host} timed out after {LOOKUP_SECONDS:g} s: give an IP address of this "
            "machine"
        ) from None
    except OSError as error:
        raise _listen_error(setting, error) from None
    for attempts_left in reversed(range(_BIND_ATTEMPTS)):
        try:
            return Port(setting, _bind_all(addresses, port))
        except OSError as error:
            # The port that is free on one address may be taken on the next.
            if port or error.errno != errno.EADDRINUSE or not attempts_left:
                raise _listen_error(setting, error) from None
    raise AssertionError("the last attempt returns or raises")


async def listen(factory: Callable[[], asyncio.Protocol], where: str | Port, *, what: str, backlog: int) -> Port:
    """Bind `where` ("host:port"), unless it is already bound, and accept connections on it.

    Raises ConfigError when this process can't listen there.
    """
    port = await take_port(where, what=what) if isinstance(where, str) else where
    await port.serve(factory, backlog=backlog)
    return port


def _listen_error(setting: str, error: OSError) -> ConfigError:
    """Return the error for a setting whose address can't be listened at."""
    is_taken = error.errno == errno.EADDRINUSE
    remedy = (
        "stop the program that uses the port, or give another port" if is_taken else "give an address of this machine"
    )
    return ConfigError(f"{setting}: cannot listen there ({socket_error(error)}): {remedy}")


def _bind_all(addresses: Sequence[str], port: int) -> list[socket.socket]:
    """Return a socket for each of the `addresses` that this machine has, all on one port. Raises OSError for none."""
    sockets: list[socket.socket] = []
    missing: OSError | None = None
    try:
        for address in addresses:
            try:
                sockets.append(_bind(address, sockets[0].getsockname()[1] if sockets else port))
            except OSError as error:
                if error.errno not in _ADDRESS_UNAVAILABLE_ERRNOS:
                    raise
                missing = error
        if missing is not None and not sockets:
            raise missing
    except OSError:
        for each in sockets:
            each.close()
        raise
    return sockets


def _bind(address: str, port: int) -> socket.socket:
    """Return a socket that is bound to one IP address and port."""
    family, kind, protocol, _, place = socket.getaddrinfo(
        address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
    )[0]
    made = socket.socket(family, kind, protocol)
    try:
        if os.name == "posix":  # elsewhere it would let two programs listen at once
            made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family == socket.AF_INET6:
            made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        made.setblocking(False)
        made.bind(place)
    except OSError:
        made.close()
        raise
    return made
