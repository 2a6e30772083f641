"""Idle and slow connections that a node has to keep while a benchmark loads it."""

import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Final

from aegis_replication._base.ids import DATA_GROUP
from aegis_replication._client.rpc.blocking import Connection
from aegis_replication._core.protocol import wire
from aegis_replication.transport.addresses import parse_address
from aegis_replication.transport.kinds import without_scheme
from aegis_replication.transport.tls import Credentials, Tls

_BYTE_INTERVAL_SECONDS: Final = 0.5  # between two bytes of one slow connection
_CONNECT_TIMEOUT_SECONDS: Final = 10.0


@contextmanager
def hold_connections(address: str, tls: Tls | None, *, idle: int, slow: int) -> Iterator[None]:
    """Keep connections to `address` during the block. Raises AegisError or OSError if the node doesn't take them.

    The `idle` ones complete the handshake and stay silent. The `slow` ones send two bytes a second, half of them within
    the handshake and half within a request, and connect again when the node closes them.
    """
    stop = threading.Event()
    with ExitStack() as stack:
        for _ in range(idle):
            stack.enter_context(Connection(address, timeout=_CONNECT_TIMEOUT_SECONDS, tls=tls))
        callers = [stack.enter_context(closing(_SlowClient(address, tls, in_request=i % 2 == 0))) for i in range(slow)]
        trickling = stack.enter_context(ThreadPoolExecutor(1)).submit(_send_bytes_slowly, callers, stop)
        stack.callback(stop.set)
        yield
    trickling.result()


def _send_bytes_slowly(callers: list[_SlowClient], stop: threading.Event) -> None:
    """Let the callers send their bytes in turn, until `stop` is set."""
    while callers:
        for caller in callers:
            if stop.wait(_BYTE_INTERVAL_SECONDS / len(callers)):
                return
            caller.send_byte()


class _SlowClient:
    """A caller that never completes its handshake, or with `in_request` its first request."""

    def __init__(self, address: str, tls: Tls | None, *, in_request: bool) -> None:
        self._address, self._tls, self._stalls_in_request = address, tls, in_request
        self._message = (
            wire.encode_request(wire.QUERY, DATA_GROUP, 1, bytes(1000)) if in_request else _encode_handshake(tls)
        )
        self._connect()

    def _connect(self) -> None:
        """Make a new connection."""
        self._sent = 0
        if self._stalls_in_request:
            self._socket = Connection(self._address, timeout=_CONNECT_TIMEOUT_SECONDS, tls=self._tls).socket
        else:
            self._socket = socket.create_connection(
                parse_address(without_scheme(self._address), what="address"), _CONNECT_TIMEOUT_SECONDS
            )

    def send_byte(self) -> None:
        """Send the next byte, or connect again if the node has closed the connection."""
        try:
            self._sent += self._socket.send(self._message[self._sent : self._sent + 1])
        except OSError:
            self.close()
            self._connect()

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


def _encode_handshake(tls: Tls | None) -> bytes:
    """Return the first message of a client."""
    if tls is None:
        return wire.encode_hello(
            wire.Hello("client", wire.PROTOCOL_LOWEST, wire.PROTOCOL_HIGHEST, features=wire.READS_MARKED_REFUSALS)
        )
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        Credentials(tls).current().dialing.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()
