"""A gRPC stream behind an ordinary socket, for callers without an event loop: `aegis status`, the load generator."""

import asyncio
import socket

from aegis_replication.errors import Refused
from aegis_replication.transport.dialing import connect_by, dial, no_answer
from aegis_replication.transport.grpc.relay import Relay
from aegis_replication.transport.kinds import OnlyTcp
from aegis_replication.transport.tls import Credentials


async def open_bridge(address: str, credentials: Credentials | None, timeout: float) -> tuple[socket.socket, Relay]:
    """Return a socket whose bytes this event loop passes to and from a new stream to `address`, and the stream's relay.

    Closing the socket ends the stream. Raises OSError, or Refused.
    """

    async def connect(host: str, _port: int) -> Relay:
        """Open a stream to one IP address of the node."""
        return await connect_by("grpc", Relay, address, host, credentials)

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
