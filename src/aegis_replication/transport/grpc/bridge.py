"""A gRPC stream behind an ordinary socket, for callers without an event loop: `aegis status`, the load generator."""

import asyncio
import socket
from functools import partial

from aegis_replication.errors import Refused
from aegis_replication.transport.dialing import dial, no_answer
from aegis_replication.transport.grpc.dialing import open_stream
from aegis_replication.transport.grpc.relay import Relay
from aegis_replication.transport.kinds import OnlyTcp
from aegis_replication.transport.tls import Credentials
from aegis_replication.transport.tls_layer import open_connection


async def open_bridge(address: str, credentials: Credentials | None, timeout: float) -> tuple[socket.socket, Relay]:
    """Return a socket whose bytes this event loop passes to and from a new stream to `address`, and the stream's relay.

    Closing the socket ends the stream. Raises OSError, or Refused.
    """

    async def connect(host: str, port: int) -> Relay:
        """Open a stream to one IP address of the node."""
        return await open_stream(
            partial(open_connection, host=host, port=port, credentials=credentials), Relay, address
        )

    try:
        async with asyncio.timeout(timeout):
            stream = await dial(address, connect, what="address")
    except TimeoutError:
        raise TimeoutError(no_answer(address, timeout)) from None
    except (Refused, OnlyTcp) as error:
        raise Refused(f"{address}: {error}") from None
    near, far = socket.socketpair()
    await stream.join(far)
    return near, stream
