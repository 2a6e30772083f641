"""The node's side of a tunnel: a client's connection that has become a byte stream to a member's client port."""

import asyncio
from typing import Final

from aegis_replication._base.system import tcp
from aegis_replication.transport.dialing import dial
from aegis_replication.transport.sockets import as_transport, tune_socket

CONNECT_SECONDS: Final = 3.0  # below a client's ping interval, so that no ping enters the tunnel
_BUFFER_BYTES: Final = 64 * 1024  # waiting for one side, above which nothing more is read from the other
_DEAD_SECONDS: Final = 30.0


class Tunnel(asyncio.Protocol):
    """The connection to the member. Each side is read only while the other takes its bytes."""

    transport: asyncio.Transport

    def __init__(self) -> None:
        self._client: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the connection's options. The member is silent until the client has spoken."""
        self.transport = as_transport(transport)
        tune_socket(self.transport, dead_seconds=_DEAD_SECONDS)
        self.transport.set_write_buffer_limits(high=_BUFFER_BYTES)

    def attach(self, client: asyncio.Transport) -> None:
        """Pass the member's bytes to `client` from now on."""
        self._client = client
        client.set_write_buffer_limits(high=_BUFFER_BYTES)

    def data_received(self, data: bytes) -> None:
        """Pass bytes of the member to the client."""
        if self._client is not None and not self._client.is_closing():
            self._client.write(data)

    def send(self, data: bytes) -> None:
        """Pass bytes of the client to the member."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def pause_writing(self) -> None:
        """Stop reading from the client."""
        if self._client is not None and not self._client.is_closing():
            self._client.pause_reading()

    def resume_writing(self) -> None:
        """Read from the client again."""
        if self._client is not None and not self._client.is_closing():
            self._client.resume_reading()

    def set_paused(self, is_paused: bool) -> None:
        """Stop reading from the member, or read from it again."""
        if self.transport.is_closing():
            return
        if is_paused:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        """Close the client's connection after its last bytes."""
        if self._client is not None:
            self._client.close()

    def close(self) -> None:
        """End the connection at once."""
        self.transport.abort()


async def connect_tunnel(address: str) -> Tunnel:
    """Connect to a member's client port. Raises OSError, which includes TimeoutError, or ConfigError."""

    async def connect(host: str, port: int) -> Tunnel:
        """Connect to one IP address of the member."""
        return (await tcp.connect(Tunnel, host, port))[1]

    async with asyncio.timeout(CONNECT_SECONDS):
        return await dial(address, connect, what="address")
