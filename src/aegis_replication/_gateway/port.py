"""One port for two protocols. The first bytes of a connection decide between gRPC and HTTP/1.1."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from aegis_replication._base.descriptors import descriptors_max
from aegis_replication.transport.kinds import HTTP2_START
from aegis_replication.transport.sockets import as_transport, first_of_busiest, remote_address, tune_socket
from aegis_replication.transport.tls_layer import is_encrypted

CONNECTIONS_MAX: Final = 4096
_FDS_PER_CONNECTION: Final = 4  # three for a relayed connection, and a share for the connections to nodes
_FIRST_BYTES_TIMEOUT_SECONDS: Final = 10.0
_DEAD_PEER_TIMEOUT_SECONDS: Final = 60.0
_TLS_REQUIRED: Final = b"HTTP/1.0 400 Bad Request\r\n\r\naegis: this port requires TLS: use https://\n"


@dataclass
class Connections:
    """The connections of the port. `grpc` and `json` return the protocol that takes over a connection."""

    grpc: Callable[[], asyncio.Protocol]
    json: Callable[[], asyncio.Protocol]
    requires_tls: bool
    open: dict[_Connection, None] = field(default_factory=dict)  # the oldest comes first

    def accept(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        return _Connection(self)

    def add(self, connection: _Connection) -> None:
        """Count a new connection. Beyond the limit, close the busiest address's oldest one that hasn't spoken yet."""
        self.open[connection] = None
        if len(self.open) > min(CONNECTIONS_MAX, descriptors_max() // _FDS_PER_CONNECTION):
            surplus = first_of_busiest([each for each in self.open if each.inner is None], lambda each: each.remote)
            del self.open[surplus]
            surplus.transport.abort()

    def abort(self) -> None:
        """Close all connections. Clients treat that as UNAVAILABLE, and continue at another gateway."""
        for connection in list(self.open):
            connection.transport.abort()


class _Connection(asyncio.Protocol):
    """Chooses the protocol `inner` for a connection, and forwards all events to it."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._first_bytes = b""
        self.inner: asyncio.Protocol | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = as_transport(transport)
        self.remote = remote_address(self.transport)
        self._deadline = asyncio.get_running_loop().call_later(_FIRST_BYTES_TIMEOUT_SECONDS, self.transport.abort)
        tune_socket(self.transport, dead_seconds=_DEAD_PEER_TIMEOUT_SECONDS)
        self._connections.add(self)

    def data_received(self, data: bytes) -> None:
        if self.inner is None:
            data, self._first_bytes = self._first_bytes + data, b""
            if len(data) < len(HTTP2_START):
                self._first_bytes = data
                return
            if self._connections.requires_tls and not is_encrypted(self.transport):
                self.transport.write(_TLS_REQUIRED)
                self.transport.close()
                return
            self._deadline.cancel()
            self.inner = self._connections.grpc() if data.startswith(HTTP2_START) else self._connections.json()
            self.inner.connection_made(self.transport)
        self.inner.data_received(data)

    def pause_writing(self) -> None:
        if self.inner is not None:
            self.inner.pause_writing()

    def resume_writing(self) -> None:
        if self.inner is not None:
            self.inner.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._deadline.cancel()
        self._connections.open.pop(self, None)
        if self.inner is not None:
            self.inner.connection_lost(error)
